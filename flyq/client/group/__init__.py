"""Consumer group membership, commits and the handler runner, which has three parts.

- The rules are in `runner.py`, and a record's states in `item.py`. They work alone, with one task per record. Change
  behavior there.
- `unconfirmed.py` waits for the sends of first attempts, whose keys continue meanwhile. The runner's `Confirmation`
  commits the finished records, alone (`confirmation.py`) or in a transaction with their output (`exactly_once.py`).
- `passes.py` adds speed on the event loop, and `threads.py` in threads. They deal with first attempts that succeed,
  and give every other record back to the rules.

For a batch handler, `batch_runner.py` takes the place of `passes.py`.

`outputs.py`, `pacing.py` and `rejections.py` are the state machines of an exactly-once run, which `exactly_once.py`
drives.
"""
