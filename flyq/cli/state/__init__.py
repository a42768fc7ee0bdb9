"""Reads and summarizes a cluster's state for `admin`, `doctor`, `exporter` and `top`."""
