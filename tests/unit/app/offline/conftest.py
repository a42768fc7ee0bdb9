from __future__ import annotations

import pytest

from flyq.host import os_filesystem


@pytest.fixture(autouse=True)
def no_fsync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os_filesystem, "_flush", lambda *_: None)
