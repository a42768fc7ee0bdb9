"""Copies topics, records and group offsets from a Kafka cluster at the same offsets, through restore requests (M11).

`run.py` reads through `source/`. `plan.py`, `batches.py` and `offsets.py` decide about topics, batches and groups.
`flyq/records/key_sample.py` finds out which hash placed a topic's keys.
"""
