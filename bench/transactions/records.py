"""The input of the copying rows. Its keys are skewed, because a handler's records of one key cannot overlap."""

from __future__ import annotations

import functools
import itertools
import random

from bench.headline.records import CHUNK, Record, make_chunks

ORDERS = "orders"
"""The shape of records with a JSON value of about 465 bytes and one header. More would slow the reference most."""
KEYS = 10_000
_ZIPF_EXPONENT = 1.2
"""With `KEYS` keys, the most frequent one has a fifth of the records."""
_DISTINCT_CHUNKS = 100

_ITEM = '{"sku":"SKU-%06d","name":"Article %06d","quantity":%d,"price_cents":%d}'
_ORDER = (
    '{"id":"%032x","status":"paid","created_ms":%d,"currency":"EUR",'
    '"address":{"name":"Customer %05d","street":"%d Harbour Street","city":"Rotterdam","country":"NL"},'
    '"note":"Ring twice.","items":[%s]}'
)


@functools.cache
def input_records(count: int, shape: str = "standard", keys: int = KEYS) -> list[Record]:
    """Return records whose keys follow a Zipf distribution. They repeat after 100,000."""
    chunks, rng = min(count // CHUNK + 1, _DISTINCT_CHUNKS), random.Random(1)
    records = _orders(chunks * CHUNK, rng) if shape == ORDERS else list(itertools.chain(*make_chunks(shape, chunks)))
    ranks = range(1, keys + 1)
    chosen = rng.choices(ranks, [rank**-_ZIPF_EXPONENT for rank in ranks], k=len(records))
    keyed = [(b"customer-%d" % rank, value, headers) for rank, (_, value, headers) in zip(chosen, records, strict=True)]
    return list(itertools.islice(itertools.cycle(keyed), count))


def distinct_records(count: int, shape: str) -> list[Record]:
    """Return records that all have different keys."""
    return list(itertools.chain(*make_chunks(shape, count // CHUNK + 1)))[:count]


def _orders(count: int, rng: random.Random) -> list[Record]:
    items = [_ITEM % (sku, sku, rng.randint(1, 9), rng.randint(100, 99_999)) for sku in range(1000)]

    def order(number: int) -> Record:
        fields = rng.getrandbits(128), 1_700_000_000_000 + number, number, number % 200
        value = _ORDER % (*fields, ",".join(rng.choices(items, k=3)))
        return b"", value.encode(), [("trace-id", rng.randbytes(16))]

    return [order(number) for number in range(count)]
