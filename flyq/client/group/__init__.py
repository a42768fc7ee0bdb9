"""Consumer group membership, commits and the handler runner, which has two layers.

- The rules are in `runner.py`, `confirm_at_commit.py` and `exactly_once.py`, and a record's states in `item.py`. They
  work alone, with one task per record. Change behavior there.
- `passes.py`, `confirm_at_commit_passes.py`, `exactly_once_passes.py` and the compiled loop of `_runner.pyx` add speed.
  They deal with first attempts that succeed without suspending, and give every other record back to the rules.

`outputs.py`, `pacing.py` and `rejections.py` are the state machines of an exactly-once run, which `exactly_once.py`
drives.
"""
