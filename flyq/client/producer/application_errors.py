"""The exceptions that the producer catches from application code, such as a partitioner or a delivery callback."""

from __future__ import annotations

import asyncio

APPLICATION_ERRORS = (Exception, asyncio.CancelledError)
"""A plain function raises `CancelledError` if it reads a cancelled future. Never catch these around an `await`."""
