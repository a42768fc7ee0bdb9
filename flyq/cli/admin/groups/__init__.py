"""The `flyq admin groups` commands."""
