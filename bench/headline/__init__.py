"""The benchmark behind `make bench`: keyed records with headers and a consumer group, on FlyQ and on Kafka."""
