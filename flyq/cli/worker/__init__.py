"""The `flyq worker` command."""
