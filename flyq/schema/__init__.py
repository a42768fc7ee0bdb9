"""Schemas in Avro, Protobuf and JSON Schema, and the records that are written with them."""
