"""The modules of the compiled core, which a release build compiles with mypyc.

A listed module has no coroutine, because compiled coroutines can raise each other's exceptions. It is not part of the
public API and the client does not import it, because compiled classes cannot be subclassed or patched. Its annotations
are checked at run time.
"""

from __future__ import annotations

from typing import Final

MODULES: Final = (
    "flyq.replica.core.lease",
    "flyq.replica.core.peer_restarts",
    "flyq.replica.core.reachability",
)
