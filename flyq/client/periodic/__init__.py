"""Periodic jobs, which one elected worker sends for each topic."""
