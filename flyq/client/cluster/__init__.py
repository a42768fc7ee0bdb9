"""Broker connections and cluster metadata."""
