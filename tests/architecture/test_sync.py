"""The asyncio and synchronous clients have the same names, signatures and guarantees."""

from __future__ import annotations

import inspect
import re
from typing import Any

import pytest

import flyq
from flyq import sync
from flyq.client import api, records
from flyq.client.admin import admin
from flyq.client.consumer import consumer
from flyq.client.group import consumer as group_consumer
from flyq.client.producer import batch, producer
from flyq.client.producer.transactions import transaction
from flyq.client.queue import job, worker
from tools.write_sync import ROOT, TARGET, content

pytestmark = pytest.mark.interpreted


PAIRS: list[tuple[type[Any], type[Any]]] = [
    (api.Client, sync.Client),
    (admin.Admin, sync.Admin),
    (producer.Producer, sync.Producer),
    (consumer.Consumer, sync.Consumer),
    (batch.Delivery, sync.Delivery),
    (group_consumer.GroupConsumer, sync.Consumer),
    (records.ConsumerBatch, sync.ConsumerBatch),
    (worker.Worker, sync.Worker),
    (job.Job, sync.Job),
    (transaction.Transaction, sync.Transaction),
    (flyq.Table, sync.Table),
]
RENAMED = {"aclose": "close", "__aenter__": "__enter__", "__aexit__": "__exit__", "__aiter__": "__iter__"}
MORE_ARGUMENTS = {("Delivery", "result"): ["timeout"], ("Delivery", "exception"): ["timeout"]}
"""What only a thread needs: it cannot put `asyncio.timeout` around."""


def public(cls: type[Any]) -> dict[str, Any]:
    """Methods and properties of a class and its bases that users see."""
    found: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        for name in vars(base):
            member = getattr(base, name, None)
            if not base.__module__.startswith("flyq.") or not (
                inspect.isfunction(member) or isinstance(member, property)
            ):
                continue
            if not name.startswith("_") or name in {*RENAMED, *RENAMED.values()}:
                found[name] = member
    return found


def blocking(annotation: str) -> str:
    """An annotation of the asyncio client as a thread's."""
    annotation = re.sub(r"^(?:Awaitable\[|Coroutine\[Any, Any, )(.*)\]$", r"\1", annotation)
    annotation = annotation.replace("GroupConsumer", "Consumer").replace("TransactionalConsumer", "object")
    return re.sub(r"\bAsync(Iterator|Generator)\b", r"\1", annotation)


def parameters(member: Any) -> list[tuple[str, Any, Any, str]]:
    signature = inspect.signature(member)
    return [(p.name, p.kind, p.default, blocking(str(p.annotation))) for p in signature.parameters.values()]


CASES = [pytest.param(ours, twin, name, id=f"{ours.__name__}.{name}") for ours, twin in PAIRS for name in public(ours)]


@pytest.mark.parametrize(("ours", "twin", "name"), CASES)
def test_every_async_method_has_a_sync_counterpart(ours: type[Any], twin: type[Any], name: str) -> None:
    member = public(ours)[name]
    other = public(twin).get(RENAMED.get(name, name))
    assert other is not None, (
        f"flyq.sync.{twin.__name__} lacks {name}: add it, or for Admin run `python tools/write_sync.py`"
    )
    assert not inspect.iscoroutinefunction(other)
    assert not inspect.isasyncgenfunction(other)
    assert isinstance(other, property) == isinstance(member, property)
    if isinstance(member, property):
        assert inspect.signature(other.fget).return_annotation == inspect.signature(member.fget).return_annotation
        return
    more = MORE_ARGUMENTS.get((ours.__name__, name), [])
    assert [p for p in parameters(other) if p[0] not in more] == parameters(member)
    returns = blocking(str(inspect.signature(member).return_annotation))
    assert str(inspect.signature(other).return_annotation) == returns


def test_the_sync_api_has_no_extra_methods() -> None:
    """What only one face has would be missed on the other."""
    for ours, twin in PAIRS:
        renamed = {RENAMED.get(name, name) for name in public(ours)}
        data = {name for base in ours.__mro__ for name in getattr(base, "__annotations__", {})}
        extra = set(public(twin)) - renamed - data
        # attributes of the asyncio classes that are read-only properties here
        allowed = {"Client": {"settings", "events"}, "Producer": {"settings"}}
        allowed |= {"Consumer": {"settings", "subscribe"}, "GroupConsumer": {"settings"}}
        assert extra <= allowed.get(ours.__name__, set()), extra


def test_every_class_with_async_methods_is_compared() -> None:
    def is_async(member):
        return inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(member)

    def classes(module):
        return {member for name, member in inspect.getmembers(module, inspect.isclass) if not name.startswith("_")}

    assert {cls for cls in classes(flyq) if any(map(is_async, public(cls).values()))} <= {ours for ours, _ in PAIRS}
    assert classes(sync) == {twin for _, twin in PAIRS}


def test_connect() -> None:
    assert parameters(sync.connect) == parameters(api.connect)


def test_generated_admin_is_up_to_date() -> None:
    assert TARGET.read_text() == content(), "run `python tools/write_sync.py`"


def test_the_check_detects_missing_methods() -> None:
    class Ours:
        async def commit(self, offset: int = 0) -> None: ...

    Ours.__module__ = "flyq.client.x"
    assert set(public(Ours)) == {"commit"}
    with pytest.raises(AssertionError, match="lacks commit"):
        test_every_async_method_has_a_sync_counterpart(Ours, sync.Producer, "commit")


def test_py_typed() -> None:
    assert (ROOT / "flyq" / "py.typed").exists()
