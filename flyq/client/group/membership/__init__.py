"""A consumer's membership in a group, and its commits. It knows nothing of handlers. Read in this order:

1. `member.py`, the state machine, which `heartbeats.py` drives and `membership.py` shares with the application.
2. `session.py`, the lifecycle, and `rebalance.py`, which applies each new assignment.
3. `assignment.py` and `commit_tracker.py`, which decide what may be committed.
4. `committer.py` and `offsets.py`, which commit it, or `transaction_offsets.py` in a transaction.
"""
