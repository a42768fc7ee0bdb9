"""The `flyq consume` command."""
