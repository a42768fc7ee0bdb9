"""Finds dead letters for `flyq dead-letters`. Brokers replay and discard them (`flyq/broker/services/dead_letters`).

`letter.py` has a letter and the filters, and `reading.py` scans a topic.
"""
