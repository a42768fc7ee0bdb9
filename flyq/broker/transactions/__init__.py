"""Proposes transaction operations and enforces timeouts. The state of transactions is in the metadata."""
