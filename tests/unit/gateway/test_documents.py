"""The protocol and HTTP pages of docs/reference match the code."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flyq import errors
from flyq.model import limits
from flyq.model.errors import error_table
from flyq.model.messages.core import Message
from flyq.protocol.apis import APIS, Api
from flyq.protocol.frame import FRAME_SIZE
from tests.support.manual.links import built_page

ROOT = Path(__file__).parents[3]
PROTOCOL = (ROOT / "docs" / "reference" / "protocol.md").read_text()
HTTP = (ROOT / "docs" / "reference" / "http.md").read_text()


def structs(kind: Any, seen: dict[type, None]) -> dict[type, None]:
    """A message and those inside it."""
    if isinstance(kind, type) and issubclass(kind, Message):
        seen[kind] = None
        for field in msgspec.structs.fields(kind):
            structs(field.type, seen)
    for part in getattr(kind, "__args__", ()):
        structs(part, seen)
    return seen


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_every_api_and_field_is_described(api: Api) -> None:
    page = built_page("docs/reference/protocol-messages.md")
    section = page.partition(f"## {api.key} {api.name}\n")[2].partition("\n## ")[0]
    assert f"**Request: {api.request.__name__}**" in section and f"**Response: {api.response.__name__}**" in section
    for kind in [*structs(api.request, {}), *structs(api.response, {})]:
        tables = "".join(re.findall(rf"(?s)[* ]{kind.__name__}\*\*\n(.*?)(?:\n\*\*|\n## |$)", page))
        for field in msgspec.structs.fields(kind):
            assert f"\n| `{field.encode_name}` | " in tables, f"{api.name}: {kind.__name__}.{field.name}"


def test_every_error_that_is_sent_is_in_the_table() -> None:
    for code, error in error_table().items():
        if not 120 <= code < 150:
            assert (f"| {code} | {error.__name__} | {error.sentence} |" in PROTOCOL) == error.retriable
            assert bool(re.search(rf" {code} {error.__name__}\b", PROTOCOL)) != error.retriable
            # The page of exceptions shows the docstring.
            assert error.sentence in " ".join(getattr(errors, error.__name__).__doc__.split())


def test_sizes_and_times() -> None:
    assert f"a header of {FRAME_SIZE} bytes" in PROTOCOL
    kib, mib = limits.KIB, limits.MIB
    for text in (
        f"metadata {limits.MAX_METADATA // kib} KiB",
        f"({limits.MAX_METADATA_UNAUTHENTICATED // kib} KiB before",
        f"payload {limits.MAX_PAYLOAD // mib} MiB",
        f"{limits.MAX_PARTITIONS_PER_REQUEST:,} partitions",
        f"{limits.MAX_TOPICS_PER_REQUEST:,} topics",
        f"metadata {limits.MAX_RESPONSE_METADATA // mib} MiB",
        f"more than {limits.MAX_CBOR_DEPTH} levels",
        f"{limits.MAX_PIPELINED_REQUESTS} of a connection",
        f"| {limits.HELLO_TIMEOUT_MS // 1000} s |",
        f"within {limits.FRAME_TIMEOUT_MS // 1000} s, no pause of more than {limits.STALL_TIMEOUT_MS // 1000} s",
        f"{limits.WRITE_BUFFER_HIGH // kib} KiB, then no more",
        f"{limits.CONNECTION_BYTE_BUDGET // mib} MiB; beyond",
        f"{limits.MAX_CONNECTIONS:,} |",
    ):
        assert text in PROTOCOL, text


@pytest.mark.parametrize(
    "path",
    [
        "livez", "readyz", "healthz", "metrics", "v1/topics", "v1/partitions", "v1/partitions/health", "v1/cluster",
        "v1/topics/{name}/partitions/health", "v1/brokers", "v1/compaction", "v1/cluster/health", "v1/cluster/brokers",
        "v1/history", "v1/activity", "v1/live", "v1/topics/{name}/records", "ui",
    ],
)  # fmt: skip
def test_every_path_is_described(path: str) -> None:
    assert f"/{path}" in HTTP
