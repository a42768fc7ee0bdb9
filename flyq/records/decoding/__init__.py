"""Decompresses and decodes batches within the broker's memory budget."""
