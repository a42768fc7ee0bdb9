"""Data that a TLS peer has not read stays in a counted queue, not in the TLS layer's buffer."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from flyq.net.paced_tls import CHUNK_BYTES, PacedTls
from flyq.net.tls_acceptor import BURST_SECONDS, HandshakeRateLimiter


class Loops:
    """A TLS transport as the loops make it: it takes what it is given, and says afterwards that it was enough."""

    def __init__(self) -> None:
        self.taken: list[bytes] = []
        self.room = 0
        self.ended = ""
        self.paced: PacedTls | None = None

    def get_extra_info(self, name: str) -> None:
        return None

    def set_write_buffer_limits(self, high: int) -> None:
        assert high == CHUNK_BYTES

    def write(self, data: Any) -> None:
        assert not self.ended
        self.taken.append(bytes(data))
        self.room -= len(data)
        if self.room <= 0 and self.paced is not None:
            self.paced.pause()

    def get_write_buffer_size(self) -> int:
        return max(0, -self.room)

    def is_closing(self) -> bool:
        return bool(self.ended)

    def close(self) -> None:
        self.ended = "closed"

    def abort(self) -> None:
        self.ended = "aborted"


def connected(room: int) -> tuple[Loops, PacedTls]:
    loops = Loops()
    loops.room = room
    loops.paced = paced = PacedTls(cast(asyncio.Transport, loops))
    return loops, paced


def test_a_large_response_goes_out_piece_by_piece() -> None:
    loops, paced = connected(room=3 * CHUNK_BYTES)
    response = bytes(range(256)) * (10 * CHUNK_BYTES // 256)
    paced.writelines([b"head", response])
    sent = sum(map(len, loops.taken))
    assert sent <= 4 * CHUNK_BYTES + 4 and max(map(len, loops.taken)) <= CHUNK_BYTES
    assert paced.get_write_buffer_size() >= len(response) + 4 - sent
    paced.write(b"the next one")  # not before the rest of this one
    while paced.get_write_buffer_size():
        loops.room = 2 * CHUNK_BYTES
        paced.resume()
    assert b"".join(loops.taken) == b"head" + response + b"the next one"


def test_small_responses_pass_while_there_is_room() -> None:
    loops, paced = connected(room=CHUNK_BYTES)
    for _ in range(3):
        paced.write(b"small")
    assert loops.taken == [b"small"] * 3 and not paced.get_write_buffer_size()


def test_it_closes_when_all_is_sent() -> None:
    loops, paced = connected(room=1)
    paced.write(b"x" * 2 * CHUNK_BYTES)
    paced.close()
    assert paced.is_closing() and not loops.ended
    loops.room = 2 * CHUNK_BYTES
    paced.resume()
    assert loops.ended == "closed" and sum(map(len, loops.taken)) == 2 * CHUNK_BYTES


def test_an_abort_waits_for_nothing() -> None:
    loops, paced = connected(room=1)
    paced.write(b"x" * 2 * CHUNK_BYTES)
    paced.abort()
    assert loops.ended == "aborted" and paced.get_write_buffer_size() <= 2 * CHUNK_BYTES


def test_handshakes_keep_their_pace() -> None:
    """After a quiet time there is a burst; then one in each gap."""
    pace, now, gap, begun = HandshakeRateLimiter(), 100.0, 0.025, 0
    while now < 110:
        now += pace.take(now, gap)
        begun += 1
    assert begun == pytest.approx((10 + BURST_SECONDS) / gap, abs=2)
