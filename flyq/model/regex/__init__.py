"""Regular expressions in RE2's syntax, which Kafka uses for subscriptions, matched without backtracking.

RE2's own Python bindings have no wheels for musl, so installing them on Alpine needs a C++ compiler. The tests compare
this package with them.
"""
