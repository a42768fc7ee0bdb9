from typing import TypeVar

_F = TypeVar("_F")

def cut(
    data: memoryview,
    end: int,
    max_metadata: int,
    max_payload: int,
    frames: list[_F],
    frame_type: type[_F],
    header_type: type,
) -> int: ...
