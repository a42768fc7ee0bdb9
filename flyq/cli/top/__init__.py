"""The `flyq top` command."""
