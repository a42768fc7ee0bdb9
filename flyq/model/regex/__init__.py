"""Regular expressions in RE2's syntax, which Kafka uses for subscriptions, matched without backtracking.

RE2's own Python bindings, google-re2, have no wheels for Alpine or free-threaded Python, where installing them needs a
C++ compiler. The tests compare this package with them.
"""
