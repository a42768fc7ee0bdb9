"""Finds, replays and discards dead letters, for `flyq dead-letters`.

Which letters are waiting is stored as a group's offsets (`flyq/model/dead_letters.py`). Read in this order:

1. `letter.py` has a letter and the filters.
2. `reading.py` scans a topic, and fills a `plan.py` for each partition.
3. `replays.py` merges the letters of one record.
4. `settling.py` replays and marks them in one transaction.
"""
