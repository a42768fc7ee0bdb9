"""The `flyq dead-letters` commands.

Which letters are waiting is stored as a group's offsets (`flyq/model/dead_letters.py`), so `settling.py` can replay and
mark them in one transaction. `replays.py` merges the letters of one record.
"""
