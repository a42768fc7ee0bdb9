"""Hypothesis strategies for schemas and their values. `cases.py` has them for all three formats."""
