"""The ACL, audit and quota policies that the dispatcher applies."""
