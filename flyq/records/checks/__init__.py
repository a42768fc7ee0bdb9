"""Validates produced batches."""
