"""The consumer of a group. Start reading at `consumer.py`, and continue with these packages in order:

1. `membership/` joins the group, applies assignments and commits offsets.
2. `run/` implements `consumer.run`.
3. `exactly_once/` commits a run's output and offsets in transactions.
"""
