# Adds the Kafka listener to compose.yaml:
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.kafka.yaml up -d
#
# Kafka clients connect to localhost:9092, :9093 and :9094 (or FLYQ_ADVERTISE) with SASL_SSL; see docs/guides/kafka.md.
services:
  node-1:
    environment:
      FLYQ_KAFKA__ENABLED: "true"
      FLYQ_KAFKA__PORT: "9092"
    ports: ["127.0.0.1:9092:9092"]

  node-2:
    environment:
      FLYQ_KAFKA__ENABLED: "true"
      FLYQ_KAFKA__PORT: "9093"
    ports: ["127.0.0.1:9093:9093"]

  node-3:
    environment:
      FLYQ_KAFKA__ENABLED: "true"
      FLYQ_KAFKA__PORT: "9094"
    ports: ["127.0.0.1:9094:9094"]
