"""Health checks, metric collectors and recent history.

Partition leaders count waiting dead letters, also just before retention removes any (`dead_letters.py`).
`plugins.py` finds failing plugins.
"""
