"""The public API is exported, typed and documented."""

from __future__ import annotations

import inspect
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import flyq
from flyq import testing
from flyq.client.api import Acks
from flyq.client.settings import ACKS
from flyq.model import errors

ROOT = Path(__file__).parents[2]
PUBLIC_NAMES = [
    *(f"flyq.{name}" for name in flyq.__all__ if name not in ("FlyqError", "sync", "__version__")),
    *(f"flyq.sync.{name}" for name in flyq.sync.__all__),
    *(f"flyq.codecs.{name}" for name in flyq.codecs.__all__),
    "flyq.ConsumerBatch",
    "flyq.GroupConsumer.subscribe",
]

# With --strict, an ignore comment that suppresses nothing is an error.
PROGRAM = """
from dataclasses import dataclass
from typing import Any, assert_type
import flyq
from flyq import codecs
from flyq.client.admin import Admin, TopicOutcome
from flyq.client.consumer import Consumer
from flyq.client.producer import Producer
from flyq.client.producer import Prodcer  # type: ignore[attr-defined]
from flyq.errors import UnknownTopic
from flyq.plugins import IndexCandidate, Partitioner

flyq.conect  # type: ignore[attr-defined]
flyq.sync.conect  # type: ignore[attr-defined]
flyq.errors.UnknownTopc  # type: ignore[attr-defined]

client = assert_type(flyq.connect("host"), flyq.Client)
client.producer(acks="some")  # type: ignore[arg-type]
assert_type(client.producer(acks="all"), Producer)
assert_type(client.producer(acks=1).send_nowait("t"), flyq.Delivery)
assert_type(client.consumer("t"), Consumer)
assert_type(client.admin, Admin)

blocking = flyq.sync.connect("host")
blocking.producer(acks="some")  # type: ignore[arg-type]
blocking.admin.create_topics(["t"], timeout=1)  # type: ignore[call-arg]
assert_type(blocking.producer(acks=0), flyq.sync.Producer)
assert_type(blocking.admin.create_topics(["t"], timeout_ms=1), dict[str, TopicOutcome])
assert_type(blocking.consumer("t").position(flyq.TopicPartition("t", 0)), int)

@dataclass
class Order:
    id: int

def on_bytes(record: flyq.ConsumerRecord) -> None:
    assert_type(record.value, bytes | None)

def on_order(record: flyq.ConsumerRecord[str, Order]) -> None: ...

async def untyped(consumer: Consumer, producer: Producer) -> None:
    assert_type((await consumer.getone()).key, bytes | None)
    await consumer.run(on_bytes)
    messages = [flyq.Message(b"v"), flyq.Message(None, b"k")]
    await producer.send_many("t", messages)
    await client.producer().send("t", "text")  # type: ignore[arg-type]

async def typed() -> None:
    async with client.consumer(["t"], key_deserializer=bytes.decode, value_deserializer=codecs.json(Order)) as orders:
        async for record in orders:
            assert_type(record.key, str | None)
            assert_type(record.value, Order | None)
        async for batch in orders.batches():
            assert_type(batch.records[0].value, Order | None)
        await orders.run(on_order)
        await orders.run(on_bytes)  # type: ignore[arg-type]
    async with client.producer(value_serializer=codecs.cbor(Order)) as producer:
        await producer.send_many("t", [Order(1), (b"k", None), flyq.Message(Order(2))])
        await producer.send("t", b"v")  # type: ignore[arg-type]

with blocking.consumer("t", value_deserializer=codecs.json(list[int])) as lists:
    assert_type(next(iter(lists)), flyq.ConsumerRecord[bytes, list[int]])
    assert_type(next(lists.batches()).records[0].value, list[int] | None)
assert_type(blocking.consumer("t", value_deserializer=lambda data: len(data)).getone().value, int | None)
assert_type(blocking.producer(key_serializer=codecs.json()), flyq.sync.Producer[Any, bytes])
"""


def python(*arguments: str) -> str:
    result = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_mypy_accepts_the_api_and_rejects_mistakes() -> None:
    program = PROGRAM + "".join(f"flyq.{name}\n" for name in flyq.__all__)
    assert "Success" in python("-m", "mypy", "--config-file=", "--strict", "--follow-imports=silent", "-c", program)


def test_the_acks_type_lists_the_accepted_values() -> None:
    assert set(get_args(Acks)) == set(ACKS)


def test_importing_the_package_does_not_import_the_client() -> None:
    modules = python("-c", "import flyq, sys; print(*sys.modules)").split()
    assert {name for name in modules if name.startswith("flyq.")} == {"flyq._aliases", "flyq.version"}
    assert "asyncio" not in modules


def test_every_error_is_exported() -> None:
    for name, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, Exception):
            assert getattr(flyq.errors, name) is cls


def test_the_reference_has_every_public_name() -> None:
    text = "".join(page.read_text() for page in (ROOT / "docs/reference/python-api").glob("*.md"))
    listed = set(re.findall(r"^\.\. auto\w+:: ([\w.]+)", text, re.MULTILINE))
    expected = {*PUBLIC_NAMES, "flyq.errors", "flyq.errors.FlyqError", *(f"flyq.{name}" for name in flyq._TYPES)}
    expected |= {f"{module.__name__}.{name}" for module in (flyq.plugins, testing) for name in module.__all__}
    assert expected - listed == {"flyq.GroupConsumer.subscribe"}  # a member of a listed class


def test_every_error_has_a_docstring() -> None:
    """The reference omits a class without one."""
    classes = inspect.getmembers(flyq.errors, inspect.isclass)
    assert [name for name, cls in classes if issubclass(cls, Exception) and not cls.__doc__] == []


def members(cls: type) -> dict[str, Any]:
    """Return the public methods and properties that a class defines."""
    return {
        name: member
        for name, member in vars(cls).items()
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))
    }


def omissions(member: Any) -> Iterator[str]:
    """Yield what a docstring lacks. A summary that starts with "Return" can replace the Returns section."""
    doc = inspect.getdoc(member) or ""
    if not doc:
        yield "docstring"
    if not inspect.isfunction(member):
        return
    sections = dict(re.findall(r"^(\w+):\n((?:    .*\n?)+)", doc, re.MULTILINE))
    signature = inspect.signature(member)
    if set(re.findall(r"^    \**(\w+):", sections.get("Args", ""), re.MULTILINE)) != {*signature.parameters} - {"self"}:
        yield "Args"
    has_result = signature.return_annotation not in ("None", "Any")  # listener callbacks return Any
    if has_result and not (doc.startswith("Return") or {"Returns", "Yields"} & {*sections}):
        yield "Returns"
    for error in re.findall(r"^ +raise ([A-Z]\w+)", inspect.getsource(member), re.MULTILINE):
        if error not in sections.get("Raises", ""):
            yield f"Raises {error}"


def test_public_docstrings_are_complete() -> None:
    public = {}
    for path in PUBLIC_NAMES:
        target = public[path] = pkgutil.resolve_name(path)
        if inspect.isclass(target):
            public |= {f"{path}.{name}": member for name, member in members(target).items()}
    assert [f"{path}: {omission}" for path, member in public.items() for omission in omissions(member)] == []


def test_omissions_are_detected() -> None:
    def parse(text: str) -> int:
        """Parse a number."""
        raise ValueError(text)

    assert list(omissions(parse)) == ["Args", "Returns", "Raises ValueError"]
