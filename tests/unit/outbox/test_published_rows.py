"""Which rows a checkpoint names, and which rows the publisher deletes."""

from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest

from flyq.model.errors import FlyqError
from flyq.outbox import publisher as module
from flyq.outbox.checkpoint import Checkpoint
from flyq.outbox.publisher import Publisher
from flyq.outbox.rows import Row, RowInfo


def checkpoint(*ids, location="here"):
    return Checkpoint(list(ids), [UUID(int=row_id) for row_id in ids], location)


class Table:
    """Implements the part of `Store` that deletions use. With `keeps_rows`, a policy prevents them silently."""

    def __init__(self, *ids, keeps_rows=False):
        self.ids, self.keeps_rows, self.statements = list(ids), keeps_rows, []

    def scan(self, scan):
        return [RowInfo(row_id, "t", None, 0) for row_id in self.ids[:1]]

    def last_id(self):
        return max(self.ids, default=None)

    def delete(self, ids, tokens):
        self.statements.append(("delete", *ids))
        found = set() if self.keeps_rows else set(ids).intersection(self.ids)
        self.ids = [row_id for row_id in self.ids if row_id not in found]
        return len(found)

    def count(self, ids, tokens):
        self.statements.append(("count", *ids))
        return len(set(ids).intersection(self.ids))


def publisher_of(table, writer=None):
    async def call(method, *arguments):
        return method(*arguments)

    return Publisher(Mock(), writer or AsyncMock(), table, call, "outbox")


@pytest.mark.parametrize(
    ("rows", "last", "statements"),
    [
        ([1, 2, 3], checkpoint(), []),
        ([1, 2, 3], checkpoint(1, 2), [("delete", 1, 2)]),
        ([3], checkpoint(1, 2), [("delete", 1, 2), ("count", 1, 2)]),
    ],
)
async def test_a_new_publisher_deletes_the_rows_of_the_last_checkpoint(rows, last, statements):
    table = Table(*rows)
    await publisher_of(table).start(last, "here")
    assert table.statements == statements


async def test_a_large_checkpoint_is_deleted_and_checked_in_several_statements(monkeypatch):
    monkeypatch.setattr(module, "STATEMENT_ROWS", 2)
    table = Table(3, 4, 5, 6)
    await publisher_of(table).start(checkpoint(1, 2, 3, 4, 5), "here")
    assert table.statements == [("delete", 1, 2), ("count", 1, 2), ("delete", 3, 4), ("delete", 5)]
    with pytest.raises(FlyqError, match="did not delete 2 published rows"):
        await publisher_of(Table(2, 5, keeps_rows=True)).start(checkpoint(1, 2, 3, 4, 5), "here")


async def test_a_published_row_that_the_database_keeps_stops_the_publisher():
    with pytest.raises(FlyqError, match="did not delete 1 published rows"):
        await publisher_of(Table(2, 3, keeps_rows=True)).start(checkpoint(1, 2), "here")


@pytest.fixture
def earlier_checkpoints(monkeypatch):
    async def checkpoints(client, name):
        for row_id in (9, 5, 1):
            yield checkpoint(row_id, location="there")

    monkeypatch.setattr(module, "checkpoints", checkpoints)


@pytest.mark.usefixtures("earlier_checkpoints")
async def test_a_database_that_has_moved_loses_the_rows_of_every_checkpoint_in_its_range():
    table = Table(4, 5, 6)
    await publisher_of(table).start(checkpoint(location="there"), "here")
    assert (table.ids, table.statements) == ([4, 6], [("delete", 5)])


@pytest.mark.usefixtures("earlier_checkpoints")
@pytest.mark.parametrize(("method", "result"), [("scan", []), ("last_id", None)])
async def test_no_checkpoint_applies_if_either_query_finds_the_table_empty(method, result):
    table = Table(4, 5, 6)
    setattr(table, method, lambda *_: result)
    await publisher_of(table).start(checkpoint(location="there"), "here")
    assert table.statements == []


async def test_a_checkpoint_names_the_last_published_rows_and_their_tokens():
    writer = AsyncMock()
    publisher = publisher_of(Table(), writer)
    await publisher._commit([Row(row_id, UUID(int=row_id), "t", None, b"", b"\x80").decode() for row_id in (1, 2)])
    await publisher._commit([])
    assert [call.args[0][:2] for call in writer.commit.await_args_list] == [checkpoint(1, 2)[:2]] * 2


async def test_a_checkpoint_applies_if_only_some_of_its_rows_are_in_the_range(monkeypatch):
    async def checkpoints(client, name):
        yield checkpoint(3, 4, location="there")

    monkeypatch.setattr(module, "checkpoints", checkpoints)
    table = Table(4, 5)
    await publisher_of(table).start(checkpoint(location="there"), "here")
    assert table.ids == [5]
