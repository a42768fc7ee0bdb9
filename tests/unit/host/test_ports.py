"""Finding and reserving free ports."""

from __future__ import annotations

import socket

import pytest

from flyq.host import ports
from flyq.host.ports import HIGHEST, LOWEST, free_ports


def test_ports_differ_and_can_be_bound() -> None:
    found = free_ports(9)
    assert len(set(found)) == 9
    for port in found:
        assert LOWEST <= port < HIGHEST
        with socket.create_server(("127.0.0.1", port)):
            pass


def test_a_taken_port_is_not_given(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = free_ports(2)
    with socket.create_server(("127.0.0.1", first)):
        monkeypatch.setattr(ports._random, "sample", lambda *_: [first, second])
        assert free_ports(1) == [second]
        with pytest.raises(OSError, match="fewer than 2 of the ports"):
            free_ports(2)


def test_reserved_ports_are_skipped_but_can_be_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    with ports.reserved_ports(1) as reserved:
        monkeypatch.setattr(ports._random, "sample", lambda *_: reserved)
        with pytest.raises(OSError, match="fewer than 1"):
            free_ports(1)
        socket.create_server(("127.0.0.1", reserved[0])).close()
    assert free_ports(1) == reserved


def test_tests_do_not_get_a_port_twice() -> None:
    found = [port for _ in range(100) for port in free_ports(3)]
    assert len(set(found)) == len(found)
