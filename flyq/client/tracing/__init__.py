"""OpenTelemetry tracing, which is on once the application has set a global tracer provider.

This module does not import OpenTelemetry, so that an application without it pays nothing.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flyq.client.tracing.spans import Tracer

_latest: tuple[object, Tracer | None] = (None, None)
"""The provider that was seen last, and its tracer."""


def active() -> Tracer | None:
    """Return the tracer, or None if tracing is off. Hot paths should not call this for every record."""
    global _latest
    # The function is missing while another thread is still importing its module.
    get_provider = getattr(sys.modules.get("opentelemetry.trace"), "get_tracer_provider", None)
    if get_provider is None:
        return None
    provider = get_provider()
    if provider is not _latest[0]:
        _latest = provider, _tracer_for(provider)
    return _latest[1]


def _tracer_for(provider: object) -> Tracer | None:
    disabled = os.environ.get("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").replace(" ", "").split(",")
    if "flyq" in disabled or "*" in disabled:
        return None
    from flyq.client.tracing.spans import Tracer

    return Tracer.of(provider)


def current_headers() -> list[tuple[str, bytes]]:
    """Return the headers that make a record part of the current trace when it is sent later. Empty without tracing."""
    tracer = active()
    return [] if tracer is None else tracer.headers()
