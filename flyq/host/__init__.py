"""Interfaces to the operating system: files, clocks and processes. Tests substitute simulated ones."""
