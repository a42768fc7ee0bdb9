"""Health checks, metric collectors and recent history.

Start with `health.py`. `groups/` measures consumer groups and queues, and `plugins.py` finds failing plugins.
"""
