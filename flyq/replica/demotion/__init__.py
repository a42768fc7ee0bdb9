"""Finds slow brokers and takes them out of the path of writes. No I/O.

Start with `detector.py`, which decides who is slow, and continue with `demoter.py`, which acts on that. Their driver is
`flyq/broker/cluster/slow_broker_monitor.py`.
"""
