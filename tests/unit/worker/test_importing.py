"""The codecs that a command line can name."""

import sys
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from flyq import codecs
from flyq.errors import UsageError
from flyq.worker.importing import load_codec, load_output_codec


@dataclass
class Order:
    number: int


class Parsed(Order):
    FromString = None


class Described(Order):
    DESCRIPTOR = None


class Protobuf(Parsed, Described):
    pass


@pytest.fixture(autouse=True)
def shop(monkeypatch):
    module = SimpleNamespace(codec=codecs.text(), function=bytes.upper, number=5, __spec__=None)
    vars(module).update({model.__name__: model for model in (Order, Parsed, Described, Protobuf)})
    monkeypatch.setitem(sys.modules, "shop", module)
    return module


def test_a_codec_is_optional_or_has_a_short_name():
    assert load_codec("--codec", None) is None
    assert load_codec("--codec", "text").decode(b"a") == "a"


@pytest.mark.parametrize("name", ["codec", "function"])
def test_a_codec_or_a_function_is_used_as_it_is(shop, name):
    assert load_codec("--codec", f"shop:{name}") is getattr(shop, name)


@pytest.mark.parametrize("model", [Order, Parsed, Described])
def test_a_class_is_read_from_json(model):
    assert load_codec("--codec", f"shop:{model.__name__}").decode(b'{"number": 7}') == model(7)


@pytest.mark.parametrize(
    ("load", "reference", "message"),
    [
        (load_codec, "yaml", "takes text, json, cbor"),
        (load_codec, "shop:number", "is not a codec"),
        (load_codec, "shop:Protobuf", r"write shop:Protobuf\.FromString"),
        (load_output_codec, "shop:Protobuf", r"write shop:Protobuf\.SerializeToString"),
    ],
)
def test_anything_else_is_refused(load, reference, message):
    with pytest.raises(UsageError, match=message):
        load("--codec", reference)
