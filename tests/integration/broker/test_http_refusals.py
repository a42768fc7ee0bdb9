"""HTTP produce requests name their invalid records, and warn of keys that another hash has placed."""

import zlib
from types import SimpleNamespace

import aiohttp
import pytest

from flyq.gateway.rest import key_hashes
from tests.support.brokers.rig import batch

VALUES = ["a", "x" * 200, "b", "y" * 300, "c"]


async def post(rig, body, query=""):
    url = f"http://127.0.0.1:{rig.port}/v1/topics/t/records{query}"
    async with aiohttp.request("POST", url, **{"data" if isinstance(body, str) else "json": body}, headers={
        "Content-Type": "application/json"
    }) as response:  # fmt: skip
        return response.status, await response.json()


def blamed(body):
    return [row.get("error", {}).get("details", {}).get("record") for row in body["records"]]


async def test_invalid_records_are_named_by_their_position_in_the_request(rig):
    await rig.create("t", 2, validators="record-size:100")
    status, body = await post(rig, [{"value": "z", "partition": 1}] + [{"value": v, "partition": 0} for v in VALUES])
    assert status == 409 and blamed(body) == [None, 2, 2, 2, 4, 2], "a valid record names the first invalid one"
    assert body["records"][4]["error"]["message"] == "record-size:100: record 4 has 300 bytes, 100 are allowed"
    assert "record 2 has 200 bytes" in body["records"][1]["error"]["message"]
    assert await rig.values("t") == [], "without the option, a partition fails as a whole"


async def test_every_error_lists_the_refused_timestamps(rig):
    await rig.create("t", 2, message_timestamp_after_max_ms="60000")
    valid, ahead = {"value": "v", "partition": 0}, {"value": "v", "partition": 0, "timestamp": 2**42}
    status, body = await post(rig, [valid | {"partition": 1}, ahead, valid, ahead])
    assert status == 409 and body["error"]["details"] == {"timestamps": [1, 3]}
    assert [row["error"]["details"]["timestamps"] for row in body["records"][1:]] == [[1, 3]] * 3
    _, body = await post(rig, [valid] + [ahead] * 150)
    assert len(body["error"]["details"]["timestamps"]) == 150
    assert {len(row["error"]["details"]["timestamps"]) for row in body["records"]} == {100}


async def test_only_the_records_without_a_key_name_a_position(rig):
    await rig.create("t", cleanup_policy="compact")
    status, body = await post(rig, [{"key": "k", "value": "v"}, {"value": "v"}])
    assert status == 422 and blamed(body) == [None, 1] and body["error"]["details"] == {}


@pytest.mark.parametrize("limit", ["1048576", "1024"], ids=["one batch", "several"])
async def test_partial_writes_the_valid_records_in_order(rig, limit):
    await rig.create("t", validators="record-size:100,key-required", max_message_bytes=limit)
    records = [{"key": "k", "value": value} for value in VALUES * 4] + [{"value": "keyless"}]
    status, body = await post(rig, records, "?partial=1")
    assert status == 409 and blamed(body) == [n if n % 5 in (1, 3) or n == 20 else None for n in range(21)]
    assert [row["offset"] for row in body["records"] if row["outcome"] == "written"] == list(range(12))
    assert await rig.values("t") == [b"a", b"b", b"c"] * 4
    assert (await post(rig, records[-1:], "?partial=1"))[0] == 422
    assert (await post(rig, records, "?partial=maybe"))[0] == 400


async def test_no_record_is_blamed_if_the_refused_batch_is_unknown(rig):
    await rig.create("t", validators="key-required", max_message_bytes="1024")
    status, body = await post(rig, [{"key": "k", "value": "v" * 400}] * 3 + [{"value": "v"}])
    assert status == 422 and blamed(body) == [None] * 4 and "a record has no key" in body["error"]["message"]


@pytest.mark.parametrize("text", ['{"value": NaN}', '{"value": 1}\n{"value": [NaN]}'])
async def test_nan_is_named(rig, text):
    await rig.create("t")
    status, body = await post(rig, text)
    assert status == 400 and "has NaN" in body["error"]["message"]


async def test_keys_of_another_hash_cause_a_warning_from_one_sample(rig, monkeypatch):
    await rig.create("t", 3, cleanup_policy="compact")
    for partition in range(3):
        keys = [key for key in (b"c%d" % n for n in range(60)) if zlib.crc32(key) % 3 == partition]
        await rig.produce_batch("t", batch(*keys, keys=keys), partition=partition)
    samples, sample = [], key_hashes.KeyHashWarnings._sample
    monkeypatch.setattr(key_hashes.KeyHashWarnings, "_sample", lambda *args: samples.append(1) or sample(*args))
    monkeypatch.setattr(key_hashes, "WRITE_SAMPLE", key_hashes.WRITE_SAMPLE._replace(seconds=30))
    assert "warning" not in (await post(rig, {"key": "c1", "value": None, "partition": zlib.crc32(b"c1") % 3}))[1]
    assert "warning" not in (await post(rig, {"value": "keyless"}))[1]
    for _ in range(3):
        status, body = await post(rig, {"key": "c1", "value": "v"})
        assert status == 200 and "partitioner=kafka-crc32" in body["warning"]
    status, body = await post(rig, {"key": "c1", "value": None})
    assert status == 400 and "partitioner=kafka-crc32, or set the tombstone's partition" in body["error"]["message"]
    assert len(samples) == 1
    monkeypatch.setattr(key_hashes, "_VALID_SECONDS", 0)
    assert "warning" in (await post(rig, {"key": "c1", "value": "v"}))[1] and len(samples) == 2


async def test_a_sample_that_raises_fails_no_write(rig, monkeypatch, caplog):
    await rig.create("t", 2, cleanup_policy="compact")
    await rig.produce_batch("t", batch(b"v", keys=[b"k"]))
    monkeypatch.setattr(key_hashes, "WRITE_SAMPLE", key_hashes.WRITE_SAMPLE._replace(seconds=30))
    monkeypatch.setattr(key_hashes.KeySample, "add", lambda *_: 1 / 0)
    assert [(await post(rig, {"key": "k", "value": "v"}))[0] for _ in range(2)] == [200, 200]
    assert caplog.text.count("the keys of t cannot be sampled") == 1
    caplog.clear()


async def test_a_sample_does_not_use_keys_that_a_thread_may_still_be_adding(rig, monkeypatch):
    await rig.create("t", 2, cleanup_policy="compact")
    await rig.produce_batch("t", batch(b"v", keys=[b"k"]))
    sizes = []

    async def time_out_during(executor, work):
        work()
        raise TimeoutError

    monkeypatch.setattr(key_hashes, "WRITE_SAMPLE", key_hashes.WRITE_SAMPLE._replace(seconds=30))
    monkeypatch.setattr(key_hashes, "budget", SimpleNamespace(run=time_out_during))
    monkeypatch.setattr(key_hashes, "mismatch_warning", lambda sample, *_: sizes.append(len(sample)))
    assert (await post(rig, {"key": "k", "value": "v"}))[0] == 200 and sizes == [0]
