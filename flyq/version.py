"""The version, alone in a module so that the build reads it without importing anything."""

__version__ = "0.13.0"
