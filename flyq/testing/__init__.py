"""Helpers for running tests against real brokers."""

from flyq.testing.cluster import LocalCluster

__all__ = ["LocalCluster"]
