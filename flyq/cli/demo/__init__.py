"""The `make demo` job."""
