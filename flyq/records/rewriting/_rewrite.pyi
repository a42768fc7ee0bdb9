from flyq.host.filesystem import Buffer

def select(
    body: Buffer, magic: int, last_offset_delta: int, kept: bytearray
) -> tuple[bytearray, int, int, int] | None: ...
