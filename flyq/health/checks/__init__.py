"""The checks. Each is a function from `Facts` to findings."""
