"""The text format, read back by prometheus-client."""

from __future__ import annotations

import math
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from flyq.telemetry.exposition import CHUNK_SAMPLES, Snapshot, render, render_chunks, within_size


def read_back(*snapshots: Snapshot) -> dict[str, Any]:
    return {family.name: family for family in text_string_to_metric_families(render(snapshots)[0].decode())}


def values(family: Any) -> dict[tuple[str, ...], float]:
    return {(sample.name, *sample.labels.values()): sample.value for sample in family.samples}


def test_round_trip() -> None:
    found = read_back(
        Snapshot("a_total", 'A \\ "b"\nc', "counter", ("x", "a"), [(("1", "2"), 3), (("2", "2"), 0.5)]),
        Snapshot("b", "B", "gauge", (), [((), -math.inf)]),
        Snapshot("c_seconds", "C", "histogram", ("x",), [(("1",), ((0.1, 1.0), (2, 0, 1), 5.25))]),
        Snapshot("empty", "Nothing yet", "gauge", ("x",), []),
    )
    assert (found["a"].type, found["a"].documentation) == ("counter", 'A \\ "b"\nc')
    assert [(s.labels, s.value) for s in found["a"].samples] == [({"a": "2", "x": "1"}, 3), ({"a": "2", "x": "2"}, 0.5)]
    assert found["b"].samples[0].value == -math.inf
    histogram = [(s.name, s.labels.get("le"), s.value) for s in found["c_seconds"].samples]
    assert histogram == [
        ("c_seconds_bucket", "0.1", 2), ("c_seconds_bucket", "1.0", 2), ("c_seconds_bucket", "+Inf", 3),
        ("c_seconds_sum", None, 5.25), ("c_seconds_count", None, 3),
    ]  # fmt: skip
    assert found["empty"].samples == []


HOSTILE = [
    'say "hi"',
    "back\\slash",
    "two\nlines",
    "\x1b[31mred",
    "\x00",
    "a\rb",
    "\u2028",
    "\udcff",
    "} 1\nfake_total 9",
    "é",
]


@pytest.mark.parametrize("value", HOSTILE, ids=ascii)
def test_a_label_holds_whatever_a_name_holds(value: str) -> None:
    """One sample stays one sample, nothing in it commands a terminal, and names that differ stay different."""
    text = render([Snapshot("a", "A", "gauge", ("x",), [((value,), 1), (("other",), 2)])])[0].decode()
    assert not any(character < " " or "\x7f" <= character < "\xa0" for character in text.replace("\n", ""))
    assert len(text.splitlines()) == 4
    first, second = next(iter(text_string_to_metric_families(text))).samples
    assert (first.value, second.value) == (1, 2)
    if value.isprintable() or value == "two\nlines":
        assert first.labels == {"x": value}


def test_one_name_from_several_sources_is_one_family() -> None:
    text = render(
        [
            Snapshot("a", "A", "gauge", ("x",), [(("1",), 1)]),
            Snapshot("b", "B", "gauge", (), [((), 1)]),
            Snapshot("a", "A", "gauge", ("x",), [(("2",), 2)]),
        ]
    )[0].decode()
    assert text.count("# TYPE a gauge") == 1
    assert text.index('a{x="2"}') < text.index("# TYPE b")


def test_an_empty_value_is_no_label() -> None:
    assert b'\na{topic="t"} 1.0\n' in render([Snapshot("a", "A", "gauge", ("topic", "partition"), [(("t", ""), 1)])])[0]


def test_pieces_are_small() -> None:
    samples = [((str(n),), n) for n in range(10 * CHUNK_SAMPLES)]
    assert (
        max(piece.count("\n") for piece in render_chunks([Snapshot("a", "A", "gauge", ("x",), samples)]))
        <= CHUNK_SAMPLES
    )


def test_a_size_limit_removes_the_largest_metrics_and_names_them() -> None:
    large, small, last = (
        Snapshot(name, "text", "gauge", ("n",), [((str(n),), n) for n in range(count)])
        for name, count in (("large", 100), ("small", 10), ("last", 1))
    )
    text, rest = render([large, small, last])[0], render([small, last])[0]
    assert within_size(text, len(text)) == text
    assert within_size(text, len(text) - 1) == b"# large is left out because of the size limit\n" + rest
    shortest = within_size(text, len(rest))
    assert shortest.endswith(b"# small is left out because of the size limit\n" + render([last])[0])
    assert len(shortest) <= len(rest)
