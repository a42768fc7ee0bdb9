"""`flyq admin backup`: the options and output for `flyq.backup`. Start with `command.py`."""
