"""Secondary indexes: find records by key, header, or a JSON or CBOR path."""
