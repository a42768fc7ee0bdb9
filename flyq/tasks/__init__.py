"""Adapters that run the tasks of other frameworks on work queues."""


class TaskCancelled(Exception):
    """The error in the result of a task whose job was cancelled. It is never raised."""
