"""FlyQ's benchmarks; see bench/README.md."""
