"""`flyq admin schemas`, and what `flyq admin apply` shares with it."""
