"""The `flyq dead-letters` commands: the options and output for `flyq.dead_letters`."""
