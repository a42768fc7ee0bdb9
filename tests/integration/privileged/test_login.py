"""Logging in to a cluster with access control, and what restricted users then see, in a real browser."""

from __future__ import annotations

import pytest

from flyq import TopicPartition
from flyq.client.schemas.registry import registry_of
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.schema.definition import Definition, SchemaType
from tests.support.clusters.dashboard import log_in, need_browser, shows, visit
from tests.support.programs.browser import Browser
from tests.support.security.broker import Secure

pytestmark = pytest.mark.privileged

STRING = Definition(SchemaType.AVRO, '"string"')
MONITOR = [Acl("User:monitor", Operation.DESCRIBE, ResourceKind.CLUSTER, "*")]
SUPPORT = [
    Acl("User:support", Operation.READ, ResourceKind.TOPIC, "shop.", prefix=True),
    Acl("User:support", Operation.DESCRIBE, ResourceKind.GROUP, "shop-", prefix=True),
]
# The leaders judge a group's lag, so this user needs no permission to read.
VIEWER = [Acl("User:viewer", Operation.DESCRIBE, kind, "*") for kind in (ResourceKind.TOPIC, ResourceKind.GROUP)]
NO_CLUSTER = "because you may not describe the cluster"
SUPPORT_PAGES = {
    "brokers": NO_CLUSTER,
    "topics": "B/s",
    "topics/shop.orders": "shop-billing",
    "partitions": "healthy",
    "messages": "shop.orders",
    "messages/shop.orders": "7 records",
    "groups/shop-billing": "more than 5 minutes behind",
    "schemas": "shop.orders-value",
    "schemas/shop.orders-value": "Version 1 has the ID",
    "clients": NO_CLUSTER,
    "dead-letters": NO_CLUSTER,
    "transactions": "No unfinished transactions",
    "compaction": "No compacted topics",
    "activity": NO_CLUSTER,
    "groups": "shop-billing",
    "": "1 problem needs attention",
}


async def test_logins_and_restricted_users(tmp_path):
    need_browser()
    secure = Secure(tmp_path / "cluster")
    await secure.start()
    try:
        async with Browser(tmp_path / "browser") as browser, secure.connect() as client:
            await browser.call("Security.setIgnoreCertificateErrors", ignore=True)  # the test's own CA
            await browser.set_viewport(1280, 900)
            for topic, group in (("shop.orders", "shop-billing"), ("payroll", "salaries")):
                await client.admin.create_topics({topic: {"num_partitions": 1, "configs": {"retention.ms": -1}}})
                await registry_of(client._require_open_cluster()).register(f"{topic}-value", STRING, [])
                async with client.producer() as producer:
                    for _ in range(7):
                        await producer.send(topic, b"v", timestamp=1)
                await client.admin.reset_group_offsets(group, {TopicPartition(topic, 0): 0})
            home = f"https://127.0.0.1:{secure.port}/ui/#/"
            await check_monitor(browser, home, await secure.user("monitor", MONITOR), tmp_path)
            await check_viewer(browser, await secure.user("viewer", VIEWER))
            await secure.user("support", SUPPORT)
            await check_support(browser, home, await client.admin.create_token("support"), tmp_path)
    finally:
        await secure.broker.stop()


async def check_monitor(browser, home, login, tmp_path):
    await browser.open(f"{home}activity?q=payroll")
    await log_in(browser, "monitor", "wrong")
    await shows(browser, "is wrong", "[role=alert]")
    await browser.until("document.activeElement.name === 'password'")
    await browser.type(login.password)  # the user's name is kept
    await browser.press("Enter")
    await shows(browser, "Activity", "main h1")
    assert await browser.evaluate("location.href") == f"{home}activity?q=payroll"

    await visit(browser, home, "No problems in what you may see")
    await shows(browser, "broker 1 is the controller")
    assert "You see only the topics, groups and transactions that you may describe" in (text := await browser.text())
    assert "No group has lag" not in text and NO_CLUSTER not in text
    (tmp_path / "monitor.png").write_bytes(await browser.screenshot())

    # This is all that a logout in another tab does.
    await browser.evaluate("fetch('/logout', { method: 'POST', referrerPolicy: 'same-origin' }).then(() => {})")
    await shows(browser, "Log in", "form")


async def check_viewer(browser, login):
    await log_in(browser, "viewer", login.password)
    await shows(browser, "salaries")
    await shows(browser, "2 problems need attention", "h1")
    await browser.evaluate("document.querySelector('.session button').click()")


async def check_support(browser, home, token, tmp_path):
    await log_in(browser, "", token)
    await shows(browser, "support", "#foot")
    browser.page_errors.clear()
    for path, expected in SUPPORT_PAGES.items():
        await browser.evaluate(f"document.querySelector('main').replaceChildren(); location.hash = '#/{path}'")
        await shows(browser, expected)
        assert "payroll" not in (text := await browser.text()) and "salaries" not in text, path
        assert not await browser.evaluate("document.querySelector('[role=alert]')?.innerText"), path
        assert await browser.evaluate("document.querySelectorAll('.access').length") <= 1, path
        if path in ("groups", ""):
            assert await browser.evaluate("document.querySelector('tbody tr').cells[4].innerText") == "7"
    assert NO_CLUSTER in text
    (tmp_path / "support.png").write_bytes(await browser.screenshot())
    assert browser.page_errors == []
    await visit(browser, f"{home}schemas", "You see only the subjects that you may describe")
    await visit(browser, f"{home}schemas/payroll-value", "This subject has no versions, or you may not see them")
