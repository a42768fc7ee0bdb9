"""Many small clients on FlyQ and Kafka; see bench/README.md."""
