"""Tracks open and aborted transactions, and hides their records from readers.

`transactions.py` derives them from batch headers. Reads stop at the first open one, and `visibility.py` hides the
aborted ones.
"""
