"""Writes a segment of one-record transactions directly, which takes seconds where running them would take hours."""

from __future__ import annotations

import struct
import time
from pathlib import Path
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.records.builder import encode_batch
from flyq.records.header import HEADER_SIZE, MAGIC, PREFIX_SIZE, TRANSACTIONAL, parse_header
from flyq.records.markers import marker_batch
from flyq.records.rewriting.conversion import convert

FIRST_PRODUCER_ID = 1 << 40
"""Far above the ids that a new cluster allocates."""
_EPOCHS = 32_767
"""The transactions of one producer id. Each has its own epoch, as in version 2 of the protocol (T2)."""
_WRITE_BYTES = 1 << 20
_unchecked = struct.Struct(">qiibI").pack
_checked = struct.Struct(">hiqqqhii").pack
"""The header fields up to the CRC, and those that it covers."""


class LargeLog(NamedTuple):
    """The contents of a segment. Each transaction has two offsets: its record and its marker."""

    transactions: int
    committed: int
    size: int

    @property
    def next_offset(self) -> int:
        return 2 * self.transactions


def write_segment(
    path: Path | str,
    size: int,
    *,
    abort_share: float = 0.0,
    producers: int = 1,
    magic: int = MAGIC,
    leader_epoch: int = 0,
    value_bytes: int = 60,
) -> LargeLog:
    """Write a segment file that starts at offset 0. All of its transactions have ended.

    To give a broker this segment, create a topic with one replica, kill the broker, and replace the partition's
    `00000000000000000000.log`. Recovery builds the indexes and the transaction state.

    Args:
        path: The file, which is replaced.
        size: The most bytes to write.
        abort_share: The share of transactions that abort, from 0 to 1. They are spread evenly.
        producers: The number of producers. Each writes a record, and then each gets its marker.
        magic: The format of the records, `MAGIC` or `MAGIC_KAFKA`.
        leader_epoch: The leader epoch of every batch. It must match the partition's epoch file, if that has entries.
        value_bytes: The size of each record's value.

    Returns:
        The counts of what was written. Timestamps rise by 1 ms for each round of the producers, and end about now.
    """
    body = _body(magic, value_bytes)
    length, marker_length = HEADER_SIZE + len(body) - PREFIX_SIZE, HEADER_SIZE - PREFIX_SIZE
    abort, commit = (parse_header(marker_batch(0, 0, commit=c, index=1, now_ms=0)).attributes for c in (False, True))
    round_bytes = producers * (2 * HEADER_SIZE + len(body))
    rounds = size // round_bytes
    start_ms = int(time.time() * 1000) - rounds
    offset = transactions = aborted = 0
    out = bytearray()
    with Path(path).open("wb") as file:
        for number in range(rounds):
            generation, epoch = divmod(number, _EPOCHS)
            first_id, now = FIRST_PRODUCER_ID + generation * producers, start_ms + number
            for producer_id in range(first_id, first_id + producers):
                rest = _checked(TRANSACTIONAL, 0, now, now, producer_id, epoch, 0, 1) + body
                out += _unchecked(offset, length, leader_epoch, magic, crc32c(rest)) + rest
                offset += 1
            for producer_id in range(first_id, first_id + producers):
                transactions += 1
                aborts = aborted + 1 <= transactions * abort_share
                aborted += aborts
                rest = _checked(abort if aborts else commit, 0, 1, now, producer_id, epoch, -1, 0)
                out += _unchecked(offset, marker_length, leader_epoch, MAGIC, crc32c(rest)) + rest
                offset += 1
            if len(out) >= _WRITE_BYTES:
                file.write(out)
                out.clear()
        file.write(out)
    return LargeLog(transactions, transactions - aborted, rounds * round_bytes)


def _body(magic: int, value_bytes: int) -> bytes:
    batch = encode_batch([0], None, [b"x" * value_bytes])
    if magic != MAGIC:
        return bytes(convert(batch, parse_header(batch), magic)[0].data[HEADER_SIZE:])
    return bytes(batch[HEADER_SIZE:])
