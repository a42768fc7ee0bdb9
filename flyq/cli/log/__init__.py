"""The `flyq log` command."""
