"""Broker connections and cluster metadata.

When a leader fails, `leader_watch.py` polls other brokers for metadata until one reports the new leader epoch.
"""
