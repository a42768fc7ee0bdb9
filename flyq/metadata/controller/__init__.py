"""Validation of metadata commands, which turns them into records.

- `isr_change.py`: when a session expires, one command fences the broker and elects new leaders from each ISR.
- `reassignments.py` adds new replicas, and removes the old ones once the new ones are in the ISR.
- `transactions.py`: one command decides a transaction and commits its offsets.
"""
