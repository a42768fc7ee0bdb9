"""The dashboard's files are complete, are served with a strict policy, and never render text as markup."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from flyq.gateway.assets import DIRECTORY, read_files

UI = Path(DIRECTORY)
SCRIPTS = sorted(UI.rglob("*.js"))


async def fetch_asset(server: Any, path: str, headers: str = "") -> tuple[int, dict[str, str], bytes]:
    request = f"GET {path} HTTP/1.1\r\nHost: localhost:7171\r\nConnection: close\r\n{headers}\r\n"
    head, _, body = (await server.send(request.encode())).partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    return int(first.split()[1]), {k.lower(): v for k, v in (line.split(": ", 1) for line in lines)}, body


async def test_the_page_may_load_only_local_resources(server: Any) -> None:
    status, headers, body = await fetch_asset(server, "/ui/")
    assert (status, headers["content-type"]) == (200, "text/html; charset=utf-8")
    policy = headers["content-security-policy"]
    assert "default-src 'self'" in policy
    assert "require-trusted-types-for 'script'" in policy
    assert "unsafe" not in policy
    assert headers["x-frame-options"] == "DENY"
    for name in re.findall(r'(?:src|href)="([^"#/][^"]*)"', body.decode()):
        assert (await fetch_asset(server, f"/ui/{name}"))[0] == 200, name


async def test_cached_assets_are_not_sent_again(server: Any) -> None:
    _, headers, _ = await fetch_asset(server, "/ui/app.js")
    status, _, body = await fetch_asset(server, "/ui/app.js", f"If-None-Match: {headers['etag']}\r\n")
    assert (status, body) == (304, b"")


async def test_the_manual_is_served_without_its_other_files(server: Any) -> None:
    status, headers, body = await fetch_asset(server, "/ui/manual/operations/slow-broker.md")
    assert (status, headers["content-type"]) == (200, "text/markdown; charset=utf-8")
    assert body.startswith(b"# A slow broker")
    for path in ("conf.py", "../README.md", "%2e%2e/README.md", "operations"):
        assert (await fetch_asset(server, f"/ui/manual/{path}"))[0] == 404, path


@pytest.mark.parametrize("path", ["/", "/ui"])
async def test_short_addresses_lead_to_the_page(server: Any, path: str) -> None:
    status, headers, _ = await fetch_asset(server, path)
    assert (status, headers["location"]) == (302, "/ui/")


@pytest.mark.parametrize(
    "path", ["/ui/nothing.js", "/ui/../app.py", "/ui/%2e%2e/app.py", "/ui//etc/passwd", "/ui/pages"]
)
async def test_nothing_else_is_served(server: Any, path: str) -> None:
    assert (await fetch_asset(server, path))[0] == 404


async def test_links_of_other_sites_lead_to_the_page_and_to_nothing_else(server: Any) -> None:
    visit = "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate\r\nSec-Fetch-Dest: document\r\n"
    assert (await fetch_asset(server, "/ui/", visit))[0] == 200
    assert (await fetch_asset(server, "/v1/topics", visit))[0] == 403
    assert (await fetch_asset(server, "/ui/", visit.replace("document", "iframe")))[0] == 403


def test_every_file_has_a_type_and_every_import_a_file() -> None:
    files = read_files(DIRECTORY)
    assert set(files) == {str(path.relative_to(UI)) for path in UI.rglob("*") if path.is_file()}
    for script in SCRIPTS:
        for name in re.findall(r'from "([^"]+)"', script.read_text()):
            assert (script.parent / name).is_file(), f"{script.name} imports {name}"


def test_no_line_of_a_script_is_too_long() -> None:
    """The formatter does not wrap strings or comments."""
    assert [line for script in SCRIPTS for line in script.read_text().splitlines() if len(line) > 120] == []


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.name)
def test_text_never_becomes_markup(script: Path) -> None:
    """Chromium's trusted types refuse it as well; other browsers have only this."""
    text = script.read_text()
    found = re.findall(
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|DOMParser|\beval\b|new Function|srcdoc", text
    )
    assert not found
    assert not re.search(r"https?://(?!www\.w3\.org/2000/svg)", text), "nothing is loaded from elsewhere"
    assert text.startswith("// "), "it says what it is for"
