"""The error table: codes never change, and every error class has a description."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from flyq.model import errors as errors_module
from flyq.model.errors import (
    ConnectionLost,
    EngineError,
    FlyqError,
    OffsetOutOfRange,
    error_from_code,
    error_table,
)

GOLDEN = Path(__file__).parents[2] / "formats" / "error_codes.json"


def test_no_number_has_changed_its_meaning() -> None:
    """Codes in the golden file are on the wire and in other programs: they stay. New ones are added to it."""
    golden = json.loads(GOLDEN.read_text())
    now = {str(code): {"name": cls.__name__, "retriable": cls.retriable} for code, cls in error_table().items()}
    assert now == golden


def test_every_raised_error_has_a_code_and_a_default_message() -> None:
    families = {"FlyqError", "ProtocolError", "DeserializeError", "EngineError", "MetadataError", "ClientError"}
    classes = {n: c for n, c in vars(errors_module).items() if isinstance(c, type) and issubclass(c, FlyqError)}
    for name, cls in classes.items():
        if name not in families:
            assert error_table()[cls.code] is cls
            assert cls.sentence.endswith(".")
            assert "\n" not in cls.sentence


def test_an_error_travels_by_its_code() -> None:
    error = error_from_code(50, "offset 9 is beyond the end", {"start": 0, "end": 5})
    assert type(error) is OffsetOutOfRange
    assert isinstance(error, EngineError)
    assert str(error) == error.message == "offset 9 is beyond the end"
    assert error.details == {"start": 0, "end": 5}


def test_an_empty_message_uses_the_default() -> None:
    assert str(ConnectionLost()) == ConnectionLost.sentence
    assert ConnectionLost().details == {}


def test_an_unknown_code_is_still_an_error() -> None:
    error = error_from_code(32_000, "")
    assert type(error) is FlyqError
    assert "32000" in str(error)


def test_a_number_is_given_once() -> None:
    with pytest.raises(TypeError, match="error code 50 belongs to OffsetOutOfRange"):
        type("Second", (FlyqError,), {}, code=50)
