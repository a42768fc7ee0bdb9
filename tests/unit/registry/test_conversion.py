"""A broker converts records in a subprocess, whose limits fail only the record or schema that exceeds them."""

import json
import random
import sys

import pytest

from flyq.model.errors import InvalidSchema, SchemaMismatch, UsageError
from flyq.registry import jobs, loaded, process
from flyq.registry.conversion import Converter, ReadAhead, Task
from flyq.registry.loaded import LoadedSchemas
from flyq.registry.process import NoResult, WorkerProcess
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.framing import prefix
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def named(number):
    schema = {"type": "record", "name": "A", "fields": [{"name": f"f{number}", "type": "int"}]}
    return Definition(SchemaType.AVRO, json.dumps(schema))


def task(number, value=1):
    return Task(named(number), prefix(1) + bytes([2 * value]))


@pytest.fixture
def converter():
    made = Converter()
    yield made
    made.stop()


@pytest.fixture
def requests(monkeypatch):
    sent, call = [], WorkerProcess.call
    monkeypatch.setattr(WorkerProcess, "call", lambda self, request: sent.append(request) or call(self, request))
    return sent


def test_results_do_not_depend_on_what_was_expected(converter):
    chance, ahead = random.Random(1), ReadAhead(converter)
    for _ in range(20):
        pairs = [(chance.randrange(5), chance.randrange(60)) for _ in range(100)]
        ahead.expect(task(*pair) for pair in chance.sample(pairs, 50))
        for number, value in pairs:
            assert ahead.result(task(number, value)) == b'{"f%d":%d}' % (number, value)


def test_many_schemas_are_each_loaded_once(converter, requests):
    for value in (1, 2):
        requests.clear()
        ahead, tasks = ReadAhead(converter), [task(number, value) for number in range(300)]
        ahead.expect(tasks)
        assert [json.loads(ahead.result(each)) for each in tasks] == [{f"f{number}": value} for number in range(300)]
    assert not any(b"record" in request for request in requests) and len(requests) < 20


def test_too_many_schemas_in_turn_are_mostly_kept(monkeypatch):
    monkeypatch.setattr(loaded, "_MAX_TEXT_BYTES", 110 * 1024)
    schemas, misses = LoadedSchemas(), 0
    for number in [*range(110)] * 5:
        if not schemas.convert([jobs.Item(bytes([number]), task(number).data, jobs.Action.SHOW, "")]):
            schemas.load(bytes([number]), named(number))
            misses += 1
    assert 110 < misses < 300


def test_json_beyond_its_limit_stays_in_the_subprocess(converter):
    kind = {"type": "array", "items": {"type": "enum", "name": "State", "symbols": ["A" * 5000]}}
    count = b"\xa0\x1f"  # 2,000
    with pytest.raises(SchemaMismatch):
        ReadAhead(converter).result(
            Task(Definition(SchemaType.AVRO, json.dumps(kind)), prefix(1) + count + bytes(2001))
        )


@pytest.mark.parametrize(("cause", "error"), [(b"\x54", SchemaMismatch), (b'"f42"', InvalidSchema)])
def test_a_job_without_a_result_fails_only_its_cause(converter, monkeypatch, cause, error):
    call, failures = WorkerProcess.call, []

    def failing(self, request):
        if (prefix(1) + cause if error is SchemaMismatch else cause) in request:
            failures.append(request)
            raise NoResult("took too long")
        return call(self, request)

    monkeypatch.setattr(WorkerProcess, "call", failing)
    ahead, tasks = ReadAhead(converter), [task(1), task(42, 42), task(1, 2)]
    ahead.expect(tasks)
    assert ahead.result(tasks[0]) == b'{"f1":1}'
    with pytest.raises(error, match="took too long"):
        ahead.result(tasks[1])
    assert ahead.result(tasks[2]) == b'{"f1":2}'
    if error is InvalidSchema:
        with pytest.raises(error):
            ahead.result(task(42, 3))
        assert len(failures) == 1


async def test_an_idle_subprocess_ends_and_is_replaced(converter, monkeypatch):
    monkeypatch.setattr(process, "IDLE_SECONDS", 0.2)
    assert converter.convert([task(1)]) == [b'{"f1":1}']
    await until(lambda: converter._process._helper is None)
    assert converter.convert([task(1)]) == [b'{"f1":1}']


def test_a_missing_library_is_reported(monkeypatch):
    monkeypatch.setitem(sys.modules, "flyq.schema.payloads.avro", None)
    schemas = LoadedSchemas()
    schemas.load(b"", named(1))
    [(code, message)] = schemas.convert([jobs.Item(b"", task(1).data, jobs.Action.SHOW, "")])
    assert code == UsageError.code and "install FlyQ with [schema]" in message
