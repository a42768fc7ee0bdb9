"""Adapters that run the tasks of other frameworks on work queues."""
