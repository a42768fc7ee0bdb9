"""Settles dead letters: replays or discards them, for the command line, Python and HTTP alike.

Which letters are waiting is stored as a group's offsets (`flyq/model/dead_letters.py`). The broker reads and writes as
the requesting user, through its own dispatcher, so ACLs and validators apply. Read in this order:

1. `handlers.py` has the operations, and `calls.py` the requests that they make.
2. `reading.py` scans a topic, and fills a `plan.py` for each partition.
3. `replays.py` merges the letters of one record, and `audience.py` finds the groups that will receive it.
4. `settling.py` writes the records, the new state and one of the `receipts.py` in a `transaction.py`.
"""
