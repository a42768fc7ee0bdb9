"""Runs application handlers, for groups, queues and exactly-once runs alike. Start reading at `attempts.py`."""
