"""No other site can cause a change through any route, also on a broker without logins."""

from __future__ import annotations

import re
from typing import Any

import pytest

from flyq.broker.services.operations import OPERATIONS
from flyq.broker.services.policies.audit import DENIALS_ONLY
from flyq.gateway.origin import READ_METHODS, may_be_forged
from flyq.protocol import apis

BROWSER = "User-Agent: Mozilla/5.0 (X11)\r\n"
JSON, FORM = "Content-Type: application/json\r\n", "Content-Type: application/x-www-form-urlencoded\r\n"
OWN = "localhost:7171"


def routes(server: Any, *, changing: bool) -> list[tuple[str, str]]:
    found = [(it.method, it.resource.canonical) for it in server.gateway._runner.app.router.routes()]
    selected = [(method, path) for method, path in found if (method not in READ_METHODS) == changing]
    return [(method, re.sub(r"\{\w+\}", "1", path)) for method, path in selected if path == "/" or path[-1] != "/"]


async def status(server: Any, method: str, path: str, headers: str, host: str = OWN) -> int:
    head = f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}"
    received = await server.send(f"{head}Content-Length: 2\r\n\r\n{{}}".encode())
    assert b"access-control-allow" not in received.lower()
    return int(received.split(b" ")[1])


@pytest.mark.parametrize(
    ("host", "headers"),
    [
        (OWN, f"{JSON}Origin: https://other.example\r\n"),
        (OWN, f"{JSON}Origin: http://localhost:8000\r\n"),
        (OWN, f"{FORM}Origin: null\r\n"),
        (OWN, f"{FORM}Sec-Fetch-Site: cross-site\r\nSec-Fetch-Dest: document\r\n"),
        ("rebound.example:7171", f"{JSON}Origin: http://rebound.example:7171\r\nSec-Fetch-Site: same-origin\r\n"),
    ],
)
async def test_every_changing_route_refuses_other_sites(server: Any, host: str, headers: str) -> None:
    for method, path in routes(server, changing=True):
        assert await status(server, method, path, BROWSER + headers, host) == 403, path
    assert not server.requests


@pytest.mark.parametrize("content_type", [FORM, "Content-Type: Text/Plain; application/json\r\n", ""])
async def test_every_route_refuses_a_form_whose_origin_is_unknown(server: Any, content_type: str) -> None:
    posted = [path for method, path in routes(server, changing=True) if method == "POST"]
    assert "/registry/subjects/1/versions" in posted
    for path in posted:
        assert await status(server, "POST", path, BROWSER + content_type) == 403, path
        assert await status(server, "OPTIONS", path, "Access-Control-Request-Method: POST\r\n") == 405, path
    assert not server.requests


@pytest.mark.parametrize(
    "headers",
    [
        {"User-Agent": "curl/8.5.0", "Content-Type": "application/x-www-form-urlencoded"},
        {"User-Agent": "Mozilla/5.0 (Windows NT) PowerShell/7.4"},
        {"User-Agent": "Mozilla/5.0", "Content-Type": "application/json"},
        {"User-Agent": "Mozilla/5.0", "Origin": "http://localhost"},
        {"User-Agent": "Mozilla/5.0", "Sec-Fetch-Site": "same-origin"},
        {},
    ],
)
def test_programs_and_the_dashboard_may_post(headers: dict[str, str]) -> None:
    assert not may_be_forged("POST", headers)


@pytest.mark.slow
async def test_no_get_makes_a_change(server: Any) -> None:
    for method, path in routes(server, changing=False):
        if method == "GET":
            await server.get(path)
    sent = {request.api for request in server.requests}
    assert apis.DESCRIBE_GROUPS in sent and apis.PRODUCE not in sent
    assert [api.name for api in sent if OPERATIONS[api.request].audit != DENIALS_ONLY] == []
