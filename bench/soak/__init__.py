"""Check three brokers for resource growth during an hour at half load.

Run `python -m bench.soak`; see the manual's soak test page.
"""
