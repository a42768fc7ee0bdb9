from array import array

from flyq.host.filesystem import Buffer

class KeyTable:
    def __init__(self, digests: bytearray, offsets: array[int], salt: bytes) -> None: ...
    def put(self, body: Buffer, magic: int, count: int, last_offset_delta: int, base: int) -> int: ...
    def latest(
        self, body: Buffer, magic: int, count: int, last_offset_delta: int, base: int
    ) -> tuple[bytearray, list[tuple[int, int]]] | None: ...
