"""The `flyq admin` command."""
