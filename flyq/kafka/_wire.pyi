from collections.abc import Callable
from typing import Any

from flyq.kafka.commit_request import DecodedCommit
from flyq.kafka.produce_request import DecodedProduce
from flyq.kafka.wire import Reader

def read_produce(reader: Reader) -> DecodedProduce: ...
def read_commit(reader: Reader, version: int) -> DecodedCommit: ...
def cut(
    data: memoryview, end: int, limit: int, frames: list[Any], frame_type: Callable[..., Any], header_type: type[Any]
) -> int: ...
