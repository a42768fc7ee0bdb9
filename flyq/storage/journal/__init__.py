"""The append journal, in which one flush covers the small appends of many logs (S9 to S14)."""
