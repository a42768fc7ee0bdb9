"""A mistake in a query string is reported."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from flyq.gateway import query
from flyq.model.errors import InvalidRequest


@pytest.mark.parametrize(
    ("path", "intended"),
    [
        ("/v1/topics/t/records?form=end", "from"),
        ("/v1/topics/t/records?partitions=0", "partition"),
        ("/v1/topics/t/lookup?field=key&value=a&isolation-level=read_uncommitted", "isolation_level"),
        ("/v1/partitions?topic=t", "topics"),
        ("/v1/groups/g/jobs?Limit=1", "limit"),
    ],
)
async def test_a_misspelled_parameter_is_refused(server: Any, path: str, intended: str) -> None:
    status, body = await server.get(path)
    assert status == 400 and f"did you mean '{intended}'" in body.decode()


async def test_other_parameters_are_allowed(server: Any) -> None:
    assert (await server.get("/v1/topics?_=1&t=2&format=json&nocache"))[0] == 200


def test_switches() -> None:
    assert all(query.flag({"a": text}, "a") for text in ("1", "true", "True", "yes"))
    assert not any(query.flag({"a": text}, "a") for text in ("0", "False", "no", "")) and not query.flag({}, "a")
    with pytest.raises(InvalidRequest, match="`a` must be 1 or 0, not 'ture'"):
        query.flag({"a": "ture"}, "a")


def test_the_table_has_the_routes_and_parameters_of_the_source() -> None:
    # Confluent's clients send parameters that look misspelled, such as `deleted_only`, so the registry checks none.
    paths = [path for path in Path(query.__file__).parent.rglob("*.py") if not path.name.startswith("registry")]
    paths.remove(Path(query.__file__).parent / "rest" / "produce_schemas.py")  # a POST route checks its own
    source = "".join(path.read_text() for path in paths)
    routes = {route.replace(":[^/]+", "") for route in re.findall(r'web\.get\("(.+?)"', source)}
    assert query.PARAMETERS.keys() <= routes
    read = re.findall(r'query(?:\.get\(|\.getall\(|\[|, )"(\w+)"', source)
    assert set(read) == set(" ".join(query.PARAMETERS.values()).split())
