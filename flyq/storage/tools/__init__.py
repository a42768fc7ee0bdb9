"""Offline inspection and verification of log files."""
