"""The `flyq exporter` command."""
