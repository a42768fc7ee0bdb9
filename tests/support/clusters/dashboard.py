"""A cluster, and a browser that shows its dashboard."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest

from tests.support.clusters.cluster import ProcessCluster
from tests.support.programs.browser import Browser, PageError
from tests.support.programs.debian import install

HOSTILE = "<img src=x onerror=alert(1)><script>document.title='owned'</script>\x00\x1b[31m\u202eevil"


def need_browser() -> None:
    """Skips the test where there is no Chromium and none can be installed."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip("set FLYQ_TEST_PRIVILEGED=1 to drive a browser")
    if Browser.find() is None:
        install("chromium")
    if Browser.find() is None:
        pytest.skip("there is no chromium; apt-get install chromium")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ProcessCluster]:
    need_browser()
    async with ProcessCluster(tmp_path / "cluster", shim=False) as made:
        yield made


@pytest.fixture
async def browser(tmp_path: Path) -> AsyncIterator[Browser]:
    async with Browser(tmp_path / "browser") as made:
        await made.set_viewport(1280, 900)
        yield made


async def show(browser: Browser, cluster: ProcessCluster, path: str, text: str, node: int = 1) -> None:
    await browser.open("about:blank")  # what is read next is the next page's
    await browser.open(f"http://{cluster.nodes[node].address}/ui/#/{path}")
    await browser.until(f"document.querySelector('main')?.innerText.includes({text!r})")


async def visit(browser: Browser, url: str, text: str) -> None:
    """Load `url` anew, and wait for a text."""
    await browser.open("about:blank")
    await browser.open(url)
    await shows(browser, text)


async def shows(browser: Browser, text: str, selector: str = "main") -> None:
    """Wait for a text. Chromium fails an evaluation during which the page is replaced, so that is repeated."""
    script = f"document.querySelector({selector!r})?.innerText.includes({json.dumps(text)})"
    try:
        await browser.until(script)
    except PageError:
        await browser.until(script)


async def log_in(browser: Browser, user: str, password: str) -> None:
    """Fill in the login form as a person does. With a token, `user` is empty."""
    await shows(browser, "Log in", "form")
    for field, text in (("user", user), ("password", password)):
        await browser.evaluate(f"document.querySelector('[name={field}]').focus()")
        await browser.type(text)
    await browser.press("Enter")


async def register(address: str, subject: str, fields: list[dict[str, object]]) -> int:
    """Register an Avro record with these fields, and return its id."""
    schema = json.dumps({"type": "record", "name": "Order", "fields": fields})
    url = f"http://{address}/registry/subjects/{quote(subject, '')}/versions"
    async with aiohttp.request("POST", url, json={"schema": schema}, raise_for_status=True) as response:
        return int((await response.json())["id"])
