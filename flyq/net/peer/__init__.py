"""The mutual TLS transport between brokers.

Heartbeats and proposals use the Raft port, where they bypass queued records (`control_channel.py`).
"""
