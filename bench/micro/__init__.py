"""Micro-benchmarks using pytest-benchmark. Run `pytest bench/micro`, or `make bench-compare` for two commits."""
