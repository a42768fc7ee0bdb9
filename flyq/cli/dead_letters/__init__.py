"""The `flyq dead-letters` commands."""
