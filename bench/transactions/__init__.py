"""The transaction benchmark: `make bench-transactions`."""
