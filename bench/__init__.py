"""FlyQ's benchmarks; see docs/internals/benchmarking.md."""
