from collections.abc import Sequence
from typing import TypeVar, overload

from flyq.host.filesystem import Buffer
from flyq.records.batch_scan import Run

_T = TypeVar("_T")

def set_run_type(kind: type[Run]) -> None: ...
def scan_run(
    data: Buffer,
    offset: int | None = ...,
    limit: int = ...,
    epoch: int | None = ...,
    check_crc: bool = ...,
    max_batches: int = ...,
    stop_at: int = ...,
) -> Run: ...

class RecordSequence(Sequence[_T]):
    def __init__(self, record_type: type[_T], topic: str, partition: int) -> None: ...
    def load(
        self, data: memoryview, from_offset: int, max_records: int, max_decompressed: int, check_crc: bool
    ) -> tuple[int, int]: ...
    def __len__(self) -> int: ...
    @overload
    def __getitem__(self, index: int) -> _T: ...
    @overload
    def __getitem__(self, index: slice) -> list[_T]: ...
