"""Authorization by ACL."""
