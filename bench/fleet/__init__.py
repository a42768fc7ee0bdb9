"""Many small clients on FlyQ and Kafka; see docs/internals/benchmarking.md."""
