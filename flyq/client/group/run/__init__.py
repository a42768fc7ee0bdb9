"""`consumer.run`. Read in this order:

1. `item.py` has a record's states, `start_rule.py` says when one may start, and `runner.py` has the other rules. With
   `scheduler.py`, they work alone, with one task per record. Change behavior there.
2. `unconfirmed.py` waits for the sends of first attempts, whose keys continue meanwhile. `confirmation.py` commits the
   finished records.
3. `passes.py` adds speed on the event loop, and `threads.py` in threads. They deal with first attempts that succeed,
   and give every other record back to the rules.
4. For a batch handler, `batch_runner.py` takes the place of `passes.py`.
"""
