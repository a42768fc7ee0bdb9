"""Copies topics, records and group offsets from a Kafka cluster at the same offsets, through restore requests (M11).

`run.py` reads through `source/`. `plan.py`, `batches.py` and `offsets.py` decide about topics, batches and groups.
`seen.py` records what Kafka has. If Kafka is lost, `lost_run.py` finishes from that, as `lost_plan.py` decides.
`flyq/records/key_sample.py` finds out which hash placed a topic's keys.
"""
