"""The options with which `flyq consume` and `flyq tail` select records."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.input import argument_bytes, parse_header
from flyq.cli.common.options import headers_option, key_option
from flyq.cli.common.output import note
from flyq.cli.common.record_codecs import RecordCodecs
from flyq.client.records import ConsumerRecord
from flyq.model.errors import UsageError
from flyq.registry.field_condition import FieldCondition
from flyq.registry.record_filter import Filter, Term

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster


class RecordFilter:
    """Applies a `Filter`, with the schemas that the registry has for keys and values."""

    def __init__(self, wanted: Filter, codecs: RecordCodecs) -> None:
        self._filter = wanted
        self.is_active = wanted.is_set
        not_raw = {*codecs.automatic, *codecs.chosen}
        self.has_raw_keys = "key" not in not_raw
        self._codecs = RecordCodecs({}, not_raw.intersection(wanted.decoded_names))
        self._codecs.warns_of_unknown_ids = True  # such a record might be a wanted one
        self._has_warned = False

    async def select(self, cluster: Cluster, records: list[ConsumerRecord]) -> list[ConsumerRecord]:
        """Return the records that match. Raises `UndecodableRecord` during an outage of the registry."""
        if not self.is_active:
            return records
        decoder = None
        if self._codecs.finds_ids(records):
            await self._codecs.prepare(cluster, records)
            decoder = self._codecs
        selected = []
        for record in records:
            if (verdict := self._filter.judge(record, decoder)) is True:
                selected.append(record)
            elif verdict and not self._has_warned:
                self._has_warned = True
                place = f"offset {record.offset} of {record.topic}-{record.partition}"
                note(f"flyq: warning: the search may miss records, such as {place}: {verdict}")
        return selected


def parse_hex(option: str, text: str | None) -> bytes | None:
    """Parse an option's bytes, if it is given. Raises `UsageError`."""
    try:
        return None if text is None else bytes.fromhex(text)
    except ValueError:
        raise UsageError(f"{option} takes pairs of hexadecimal digits, not {(text or '')[:20]!r}") from None


def _term(option: str, text: str | None, digits: str | None) -> Term:
    return Term(None if text is None else argument_bytes(text), parse_hex(option, digits))


def _header_terms(texts: Sequence[str], digits: Sequence[str]) -> list[tuple[str, Term]]:
    """The bytes of a header are the alternative to the first text that is given for its name."""
    terms = [(name, Term(value)) for name, value in map(parse_header, texts)]
    for each in digits:
        name, equals, value = each.partition("=")
        if not name or not equals:
            raise UsageError(f"--header-hex takes NAME=HEX, not {each[:100]!r}")
        same = next(((other, term) for other, term in terms if other == name and term.data is None), None)
        if same is not None:
            terms.remove(same)
        terms.append((name, Term(same[1].text if same else None, parse_hex("--header-hex", value))))
    return terms


def filter_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options, and pass them to the command as one `wanted` argument."""

    @key_option
    @headers_option
    @click.option("--value", metavar="TEXT", help="Only records whose value contains this text.")
    @click.option(
        "--field",
        "fields",
        multiple=True,
        metavar="PATH=VALUE",
        help="Only records whose key or value, as JSON or by its schema, has this field.",
    )
    @click.option("--key-hex", metavar="HEX", help="Like --key, for bytes. With both, either may match.")
    @click.option("--header-hex", multiple=True, metavar="NAME=HEX", help="The same for --header.")
    @click.option("--value-hex", metavar="HEX", help="The same for --value.")
    @click.option("--unescape", is_flag=True, help="Also compare keys and headers with their JSON escapes decoded.")
    @functools.wraps(function)
    def command(
        key: str | None,
        headers: Sequence[str],
        value: str | None,
        fields: Sequence[str],
        key_hex: str | None,
        header_hex: Sequence[str],
        value_hex: str | None,
        unescape: bool,
        **others: Any,
    ) -> Any:
        wanted = Filter(
            _term("--key-hex", key, key_hex),
            _header_terms(headers, header_hex),
            _term("--value-hex", value, value_hex),
            [FieldCondition(text) for text in fields],
            unescapes=unescape,
        )
        return function(wanted=wanted, **others)

    return command
