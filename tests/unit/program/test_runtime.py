"""The choice of event loop."""

import asyncio

import pytest
import uvloop

from flyq.program.runtime import loop_factory


@pytest.mark.parametrize(("version", "used"), [("0.23.0", asyncio), ("0.24.0", uvloop), ("1.0.0rc1", uvloop)])
def test_old_uvloop_is_ignored(monkeypatch, version, used):
    monkeypatch.setattr(uvloop, "__version__", version)
    assert loop_factory() is used.new_event_loop
