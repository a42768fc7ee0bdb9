"""The `flyq doctor` command."""
