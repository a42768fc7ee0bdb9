"""The module that the Polars guide tells its reader to save."""

from typing import Any


def read_frame(batches: Any, registry: str) -> Any: ...
