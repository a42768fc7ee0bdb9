"""Consumer group membership, commits and the handler runner.

`outputs.py`, `pacing.py` and `rejections.py` are the state machines of an exactly-once run, which `exactly_once.py`
drives.
"""
