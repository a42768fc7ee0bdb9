"""The compiled batch header parser gives the same results and errors as the Python one."""

from __future__ import annotations

import pytest

from flyq.host import accelerator
from flyq.protocol.frame import crc32c
from flyq.records.builder import encode_batch
from flyq.records.header import check_batch
from tests.fuzz.targets.compiled import assert_same
from tests.support.mutations import mutations

pytestmark = pytest.mark.skipif(not accelerator.ENABLED, reason="the accelerator is not in use")


@pytest.mark.parametrize("excess", [0, 1])
def test_damaged_batches(excess: int) -> None:
    batch = bytes(encode_batch([5, 6], None, [b"a", b"b"]))

    def check(data: bytearray) -> object:
        return check_batch(b"pad" + data, 3, len(data), limit=len(batch) - excess)

    for data in mutations(batch):
        assert_same(check, data)
        data[17:21] = crc32c(data[21:]).to_bytes(4, "big")
        assert_same(check, data)
