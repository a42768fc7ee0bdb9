"""The Kafka listener: translates Kafka requests into calls of the broker's services."""
