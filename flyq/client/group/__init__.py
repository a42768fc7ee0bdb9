"""Consumer group membership, commits and the handler runner, which has three parts.

- The rules are in `runner.py`, and a record's states in `item.py`. They work alone, with one task per record. Change
  behavior there.
- The runner holds a `Confirmation`, which decides when output counts as stored: with each attempt (`confirmation.py`),
  at the commit (`confirm_at_commit.py`) or in a transaction (`exactly_once.py`).
- `passes.py` and the compiled loop of `_runner.pyx` add speed. They deal with first attempts that succeed without
  suspending, and give every other record back to the rules.

For a batch handler, `batch_runner.py` takes the place of `passes.py`.

`outputs.py`, `pacing.py` and `rejections.py` are the state machines of an exactly-once run, which `exactly_once.py`
drives.
"""
