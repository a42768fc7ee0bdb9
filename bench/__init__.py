"""FlyQ's benchmarks; see docs/benchmarks/method.md."""
