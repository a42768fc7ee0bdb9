"""An hour at half of full load on three brokers, and whether anything grows: `python -m bench.soak`,
docs/benchmarks/soak.md."""
