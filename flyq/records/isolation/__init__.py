"""Tracks open and aborted transactions, and hides their records from readers."""
