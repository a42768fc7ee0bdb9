"""Kafka's classic group protocol, in which a member computes the assignment (O6, O7)."""
