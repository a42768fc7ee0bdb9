"""A topic with every kind of key, header and value, and generated searches with the records that they must find."""

from __future__ import annotations

import io
import json
import random
from collections.abc import Iterator
from decimal import Decimal
from typing import NamedTuple

import aiohttp
import fastavro

import flyq
from tests.support.clusters.dashboard import register
from tests.support.seed import FIRST

TOPIC, PARTITIONS, RECORDS = "mixed", 6, 420
START_MS = 4_000_000_000_000
BINARY = b"\xbe\xef\x00\x01"
_KEY = [{"name": "id", "type": "long"}, {"name": "region", "type": "string", "default": "eu"}]
_VALUE = [
    {"name": "name", "type": "string"},
    {"name": "price", "type": "float"},
    {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}},
]


class Term(NamedTuple):
    """What a person types, the same as HTTP parameters, and the names of the keys, headers or values that match."""

    typed: str
    parameters: dict[str, str]
    names: set[str]


def _term(parameter, typed, names, digits=None):
    return Term(typed, {parameter: typed} | ({f"{parameter}_hex": digits} if digits else {}), set(names.split()))


KEYS = [
    _term("key", "ann", "ann"),
    _term("key", "be ef 00 01", "binary digits", "beef0001"),
    _term("key", "41 42", ""),
    _term("key", '{ "region": "eu", "id": 7 }', "avro-1 avro-2"),
    _term("key", '{"id": 7}', "avro-1 avro-2"),
]
HEADERS = [
    _term("header", "id", "h-text h-binary h-other"),
    _term("header", "id=be", "h-text", "be"),
    _term("header", "id=be ef 00 01", "h-binary", "beef0001"),
]
VALUES = [
    _term("value", "c3", "v-binary", "c3"),
    _term("value", "José", "v-text v-json v-avro"),
    _term("value", '"price": 19.99', "v-json v-avro"),
    _term("value", "be ef", "v-binary", "beef"),
]
FIELDS = [
    _term("field", "key.id=7", "avro-1 avro-2"),
    _term("field", "price=19.990", "v-json v-avro"),
    _term("field", "value.price=0.123456789", "v-rounded"),
    _term("field", "total=10.5", "v-avro"),
    _term("field", "name = José", "v-json v-avro"),
    _term("field", "lines.zip=007", "v-json"),
    _term("field", "lines.zip=7", ""),
]
LOOKUPS = [
    *(("key", Term(it.typed, _term("value", it.typed, "", it.parameters.get("key_hex")).parameters, it.names))
      for it in [*KEYS, _term("key", '"M\\u00fcller"', "escaped")]),
    ("header:id", Term("be*", {"value": "be", "value_hex": "be", "prefix": "1"}, {"h-text", "h-binary"})),
    ("header:id", Term("*", {"value": "", "prefix": "1"}, {"h-text", "h-binary", "h-other"})),
    ("json:price", _term("value", "19.99", "v-json v-avro")),
]  # fmt: skip
FILTERS = {"key": [*KEYS, _term("key", '"Müller"', "escaped")], "header": HEADERS, "value": VALUES, "has": FIELDS}
"""By their parameters in the page's URL."""


class Stored(NamedTuple):
    offset: int
    timestamp: int
    names: set[str]


class Search(NamedTuple):
    """The parameters of the page's URL, the route and parameters of the same over HTTP, and the ids of its records."""

    form: dict[str, str]
    route: str
    parameters: dict[str, str]
    expected: list[str]


def avro(schema_id, fields, **record):
    body = io.BytesIO()
    fastavro.schemaless_writer(body, {"type": "record", "name": "Order", "fields": fields}, record)
    return b"\0" + schema_id.to_bytes(4) + body.getvalue()


async def fill(address: str) -> list[list[Stored]]:
    """Create the topic, and return its partitions. Timestamps repeat, and are partly out of order."""
    versions = [_KEY, _KEY[::-1]]
    key_ids = [await register(address, f"{TOPIC}-key", fields) for fields in versions]
    value_id = await register(address, f"{TOPIC}-value", _VALUE)
    keys = {"ann": b"ann", "binary": BINARY, "digits": b"be ef 00 01", "AB": b"AB", "escaped": rb'"M\u00fcller"'}
    keys |= {f"avro-{n + 1}": avro(key_ids[n], versions[n], id=7, region="eu") for n in range(2)}
    keys |= {"avro-8": avro(key_ids[0], _KEY, id=8, region="eu"), "null": None}
    headers = {"h-text": {"id": b"be"}, "h-binary": {"id": BINARY}, "h-other": {"id": b"x"}, "h-none": {}}
    values = {
        "v-text": "José".encode(),
        "v-json": rb'{"name":"Jos\u00e9","price":19.99,"total":"10.50","lines":[{"zip":"1"},{"zip":"007"}]}',
        "v-avro": avro(value_id, _VALUE, name="José", price=19.99, total=Decimal("10.50")),
        "v-rounded": avro(value_id, _VALUE, name="Eve", price=0.123456789, total=Decimal("1.00")),
        "v-binary": BINARY + b"\xc3",
        "v-null": None,
    }
    generator, partitions = random.Random(FIRST), [[] for _ in range(PARTITIONS)]
    async with flyq.connect(address) as client:
        configs = {"index.secondary": "key,header:id,json:price"}
        await client.admin.create_topics({TOPIC: {"num_partitions": PARTITIONS, "configs": configs}})
        async with client.producer() as producer:
            for number in range(RECORDS):
                key, header, value = (generator.choice(list(choices)) for choices in (keys, headers, values))
                partition, at = (
                    generator.randrange(PARTITIONS),
                    START_MS + 1000 * (number // 9 + generator.randrange(4)),
                )
                partitions[partition].append(Stored(len(partitions[partition]), at, {key, header, value}))
                await producer.send(
                    TOPIC, values[value], key=keys[key], headers=headers[header], partition=partition, timestamp=at
                )
    return partitions


def _merged(partitions: dict[int, list[Stored]], terms: list[Term], *, newest_first: bool) -> list[str]:
    sign = -1 if newest_first else 1
    queues = {
        number: [it for it in records[::sign] if all(it.names & term.names for term in terms)]
        for number, records in partitions.items()
    }
    found = []
    while heads := [(sign * queue[0].timestamp, number) for number, queue in queues.items() if queue]:
        found.append(f"{min(heads)[1]}:{queues[min(heads)[1]].pop(0).offset}")
    return found


def searches(stored: list[list[Stored]], combinations: int) -> Iterator[Search]:
    """Yield a search for each term, and then for combinations. Each has a random start and choice of partitions."""
    generator = random.Random(FIRST)
    chosen = [{name: term} for name, terms in FILTERS.items() for term in terms]
    pairs = [generator.sample(list(FILTERS), 2) for _ in range(combinations)]
    chosen += [{name: generator.choice(FILTERS[name]) for name in pair} for pair in pairs]
    for terms in [{}, {}, *chosen]:
        partitions, form = _partitions(stored, generator)
        parameters = form | {name: text for term in terms.values() for name, text in term.parameters.items()}
        form |= {name: term.typed for name, term in terms.items()}
        show = generator.choice(["newest", "newest", "start", "offset", "time"])
        if show == "offset":
            form["from"] = parameters["from"] = str(offset := generator.randrange(RECORDS // PARTITIONS))
            partitions = {number: records[offset:] for number, records in partitions.items()}
        elif show == "time":
            form["time"], parameters["from"] = "2096-10-02T07:07:00Z", f"@{START_MS + 20_000}"
            for number, records in partitions.items():
                first = next((it.offset for it in records if it.timestamp >= START_MS + 20_000), len(records))
                partitions[number] = records[first:]
        elif show == "newest":
            parameters["backwards"] = "1"
        expected = _merged(partitions, list(terms.values()), newest_first=show == "newest")
        yield Search(form | {"show": show}, "records", parameters, expected)
    for field, term in LOOKUPS:
        partitions, form = _partitions(stored, generator)
        parameters = form | {"field": field} | term.parameters
        form |= {"show": "index", "field": field, "is": term.typed}
        yield Search(form, "lookup", parameters, _merged(partitions, [term], newest_first=True))


def _partitions(stored, generator):
    if generator.random() < 0.8:
        return dict(enumerate(stored)), {}
    number = generator.randrange(PARTITIONS)
    return {number: stored[number]}, {"partition": str(number)}


async def over_http(address: str, search: Search, limit: int) -> list[str]:
    """Follow the cursors, and return the ids of all records."""
    found, cursor = [], ""
    async with aiohttp.ClientSession(f"http://{address}", raise_for_status=True) as http:
        while True:
            query = search.parameters | {"limit": limit, "cursor": cursor}
            async with http.get(f"/v1/topics/{TOPIC}/{search.route}", params=query) as response:
                page = json.loads(await response.read())
            assert "undecoded" not in page
            found += [f"{record['partition']}:{record['offset']}" for record in page["records"]]
            if not page.get("more", cursor := page["cursor"]):
                return found
