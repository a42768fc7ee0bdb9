"""A check that does not finish refuses the schema, and leaves the checker usable."""

import json
import os
import signal

import msgspec
import pytest

from flyq.model.errors import InvalidSchema, UsageError
from flyq.registry import jobs
from flyq.registry.checker import SchemaChecker
from flyq.schema.definition import Compatibility, Definition, SchemaType

pytestmark = pytest.mark.slow


def wide(name):
    fields = [{"name": f"f{number}", "type": "int"} for number in range(2_000)]
    return Definition(SchemaType.AVRO, json.dumps({"type": "record", "name": name, "fields": fields}))


@pytest.fixture
async def checker():
    made = SchemaChecker()
    yield made
    await made.stop()


async def test_a_check_past_its_time_limit_is_a_refusal(checker, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(jobs, "SECONDS", 1e-6)
        [problem] = await checker.incompatibilities(wide("A"), {1: wide("A")}, Compatibility.FULL)
        assert problem.startswith("cannot decide")
        with pytest.raises(InvalidSchema, match="longer than its limit"):
            await checker.parse(wide("A"))
    assert await checker.incompatibilities(wide("A"), {1: wide("A")}, Compatibility.FULL) == []


async def test_a_schema_is_not_blamed_for_a_process_that_died_earlier(checker):
    first = await checker.parse(wide("A"))
    process = checker._process._helper._process
    os.kill(process.pid, signal.SIGKILL)
    process.wait()
    assert (await checker.parse(wide("B"))).identity != first.identity


async def test_a_missing_library_is_said_to_be_the_brokers(checker, monkeypatch):
    async def submit(*_):
        return msgspec.msgpack.encode(jobs.Outcome(error=UsageError.code, text="install the extra"))

    monkeypatch.setattr(checker, "_submit", submit)
    with pytest.raises(UsageError, match="on the broker, install the extra"):
        await checker.parse(wide("A"))
