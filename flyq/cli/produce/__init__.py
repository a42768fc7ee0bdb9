"""The `flyq produce` command."""
