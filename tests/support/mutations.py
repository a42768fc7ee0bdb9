"""Small, exhaustive damage to encoded data."""

from __future__ import annotations


def mutations(data: bytes) -> list[bytearray]:
    """Return every prefix, and every change of one byte to a value of interest."""
    values = (0, 1, 2, 3, 4, 5, 0x1B, 0x1C, 0x3B, 0x5B, 0x61, 0x7F, 0x80, 0x9B, 0xA1, 0xBB, 0xC2, 0xF7, 0xF8, 0xFF)
    changed = [data[:at] + bytes([value]) + data[at + 1 :] for at in range(len(data) + 1) for value in values]
    return [bytearray(each) for each in (*changed, *(data[:at] for at in range(len(data) + 1)))]
