"""The summary of a reassignment plan."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from flyq.cli.admin.reassign import run_plan
from flyq.client.admin.reassignments import Reassignment
from flyq.model.limits import MIB


async def test_the_size_is_the_total_for_all_new_replicas(capsys: pytest.CaptureFixture[str]) -> None:
    plan = [Reassignment("t", partition, [1], [1, 2, 3], remaining_bytes=2 * MIB) for partition in range(3)]
    admin = AsyncMock(**{"reassign_partitions.return_value": plan})
    await run_plan(admin, plan, throttle=None, dry_run=True, yes=False, wait=False, form="table")
    assert capsys.readouterr().err == (
        "6 replica(s) to add, 0 to delete, about 6.0 MiB to copy in total "
        "(a partition's size counts once for each new replica)\n"
    )
