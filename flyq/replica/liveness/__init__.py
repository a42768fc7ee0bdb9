"""Broker registration, sessions and preferred leader election."""
