"""Many small clients on FlyQ and Kafka; see docs/benchmarks/fleet.md."""
