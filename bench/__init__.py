"""Benchmarks of FlyQ, compared with the limits of the machine: `python -m bench --help`."""
