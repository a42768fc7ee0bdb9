"""Reads and writes the payloads of framed keys and values. `loading.py` imports a format's library on first use."""
