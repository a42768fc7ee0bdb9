"""CPU time to encode a typed record with `codecs.json`, against its library alone: `python -m bench.typed_records`."""

from __future__ import annotations

import argparse
import time
import timeit
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median
from typing import Any

import msgspec
import pydantic

from bench.headline.command import positive
from bench.table import format_number, text_table
from flyq import codecs

HEADER = ("record", "library, µs", "codec, µs", "codec / library")
_CALLS_PER_SLICE = 100


class Item(pydantic.BaseModel):
    sku: str
    quantity: int
    price: float


class Order(pydantic.BaseModel):
    order_id: int
    items: list[Item]
    coupon: str | None


class AliasedOrder(Order):
    order_id: int = pydantic.Field(serialization_alias="orderId")


class ItemStruct(msgspec.Struct):
    sku: str
    quantity: int
    price: float


class OrderStruct(msgspec.Struct):
    order_id: int
    items: list[ItemStruct]
    coupon: str | None


def records(item_count: int) -> Iterator[tuple[str, Any, Callable[[], bytes]]]:
    """Yield each row's name, its record, and the library's own call to encode that."""
    items = [{"sku": f"sku-{number}", "quantity": number, "price": 1.5} for number in range(item_count)]
    for name, model, coupon in (
        ("pydantic", Order, "SPRING"),
        ("pydantic, with a None", Order, None),
        ("pydantic, with an alias", AliasedOrder, "SPRING"),
    ):
        order = model.model_validate({"order_id": 1, "items": items, "coupon": coupon})
        yield name, order, partial(pydantic.TypeAdapter(model).dump_json, order, by_alias=True)
    for name, coupon in (("msgspec", "SPRING"), ("msgspec, with a None", None)):
        struct = msgspec.convert({"order_id": 1, "items": items, "coupon": coupon}, OrderStruct)
        yield name, struct, partial(msgspec.json.Encoder().encode, struct)


def measure(record: Any, library: Callable[[], bytes], slices: int) -> tuple[float, float, float]:
    """Return the medians of the library's and the codec's microseconds per record, and of their ratio."""
    codec = codecs.json(type(record))
    if codec.encode(record) != library() or codec.decode(library()) != record:
        raise SystemExit(f"the codec and the library disagree on {record!r}")
    timers = [timeit.Timer(call, timer=time.thread_time) for call in (library, partial(codec.encode, record))]
    pairs = [[timer.timeit(_CALLS_PER_SLICE) / _CALLS_PER_SLICE * 1e6 for timer in timers] for _ in range(slices)]
    return median(a for a, _ in pairs), median(b for _, b in pairs), median(b / a for a, b in pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=positive(int), default=5, help="nested items per record  [5]")
    parser.add_argument("--slices", type=positive(int), default=200, help="turns of each encoder  [200]")
    options = parser.parse_args()
    rows = [
        (name, *map(format_number, measure(record, library, options.slices)))
        for name, record, library in records(options.items)
    ]
    print(text_table(HEADER, rows, right_aligned={1, 2, 3}))


if __name__ == "__main__":
    main()
