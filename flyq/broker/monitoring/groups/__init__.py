"""Measures the lag and the losses of consumer groups and queues, in the partitions that this broker leads.

Start with `lag.py`. `dead_letters.py` counts waiting dead letters, also just before retention removes any.
`flyq/model/reports/` combines the measurements of all brokers, and decides which need attention.
"""
