"""The event loops that tests can run on: asyncio's own, and uvloop's where it is installed."""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Callable

try:
    import uvloop
except ImportError:
    uvloop = None
else:

    class UvLoop(uvloop.Loop):
        """Reports unclosed transports after closing. If the warning raises inside uvloop's `close`, the transport
        stays open and `close` never returns."""

        def close(self) -> None:
            with warnings.catch_warnings(record=True, action="always") as caught:
                super().close()
            for warning in caught:
                warnings.warn(warning.message, stacklevel=2)


ASYNCIO: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": asyncio.SelectorEventLoop}
FACTORIES = ASYNCIO | ({"uvloop": UvLoop} if uvloop is not None else {})
