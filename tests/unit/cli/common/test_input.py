"""Standard input and files without blocking the loop."""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast

import pytest

from flyq.cli.common.input import CHUNK, argument_bytes, chunks, open_input
from flyq.model.errors import UsageError


async def test_a_file_comes_whole(tmp_path: Path) -> None:
    data = os.urandom(CHUNK * 9 + 17)
    (tmp_path / "in").write_bytes(data)
    with open_input(str(tmp_path / "in")) as source:
        assert b"".join([piece async for piece in chunks(source)]) == data


@contextmanager
def pipe() -> Iterator[tuple[io.RawIOBase, io.RawIOBase]]:
    end, start = os.pipe()
    with open(end, "rb", buffering=0) as source, open(start, "wb", buffering=0) as sink:
        yield cast(io.RawIOBase, source), cast(io.RawIOBase, sink)


async def test_a_pipe_is_read_as_it_comes_and_may_be_left() -> None:
    with pipe() as (source, sink):
        pieces = chunks(source)
        sink.write(b"first")
        assert await asyncio.wait_for(anext(pieces), 10) == b"first"
        sink.write(b"second")
        assert await asyncio.wait_for(anext(pieces), 10) == b"second"
        await pieces.aclose()  # type: ignore[attr-defined]
        sink.write(b"the reading thread wakes, sees that nobody listens, and ends")


async def test_an_error_of_the_source_is_raised() -> None:
    class Broken(io.RawIOBase):
        def read(self, size: int = -1) -> bytes | None:
            raise OSError(5, "broken")

    with pytest.raises(OSError, match="broken"):
        async for _ in chunks(Broken()):
            pytest.fail("nothing can be read")


def test_a_file_that_cannot_be_read_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be read: No such file"):
        open_input(str(tmp_path / "missing"))


def test_arguments_keep_their_bytes() -> None:
    assert argument_bytes("ä") == "ä".encode()
    assert argument_bytes(os.fsdecode(b"\xff\x00a")) == b"\xff\x00a"
