"""What a handler sends. Read `proxies.py`, which is its `producer` argument, then `sends.py` and `window.py`."""
