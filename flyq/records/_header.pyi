from typing import TypeVar

_H = TypeVar("_H")

def valid_header(
    data: bytes | bytearray | memoryview, at: int, available: int, limit: int, header_type: type[_H]
) -> _H | None: ...
def plain_batch_header(
    data: bytes | bytearray | memoryview, limit: int, magic: int, header_type: type[_H]
) -> _H | None: ...
