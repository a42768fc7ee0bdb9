"""The state machines of share groups on a partition's leader (Q1-Q18).

They are `leader.py`, `partition.py` and `parking.py`, and `flyq.broker.services.queues` drives them.
"""
