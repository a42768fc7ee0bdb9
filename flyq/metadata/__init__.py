"""The cluster metadata state machine: commands produce records, which are replayed into an immutable image.

Start with `commands/commands.py` and `image/image.py`. On every broker, `machine.py` has `controller/` turn a committed
command into records, which `image/replay.py` applies.
"""
