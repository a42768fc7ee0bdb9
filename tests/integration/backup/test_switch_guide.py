"""The commands of docs/operations/switch.md between secured clusters, with a producer that was forgotten."""

from __future__ import annotations

import contextlib
import re

import pytest

import flyq
from tests.support.backup.sites import Site, run
from tests.support.commands import ROOT

pytestmark = pytest.mark.heavy


def commands(section: str, **words: str) -> list[str]:
    text = (ROOT / "docs/operations/switch.md").read_text().split(f"\n## {section}\n")[1].split("\n## ")[0]
    text = re.sub(
        r"(?<= )\w+", lambda word: words.get(word[0], word[0]), text.replace("s3://my-bucket/flyq", "backups")
    )
    return [line.split(" --brokers")[0] for line in re.findall(r"^ *(flyq .*)$", text, re.MULTILINE)]


def connect(site: Site):
    return flyq.sync.connect(**flyq.connection_settings(f"{site.name}/client.toml"))


class Shop:
    def __init__(self) -> None:
        self.sent, self.billed = [], []

    def order(self, site: Site, count: int) -> None:
        with connect(site) as client, client.producer() as producer:
            for number in range(count):
                self.sent.append(b"%05d" % len(self.sent))
                producer.send("orders", self.sent[-1], partition=number % 3)

    def bill(self, site: Site, count: int) -> None:
        with connect(site) as client, client.consumer("orders", group_id="b", auto_offset_reset="earliest") as consumer:
            self.billed += [consumer.getone().value for _ in range(count)]
            consumer.commit()


def switch(shop: Shop, old: Site, new: Site) -> None:
    back_up, check_old, restore, check_new, take_over = commands(
        "Switch to the standby", primary=old.name, standby=new.name
    )
    shop.order(old, 100)
    shop.bill(old, 50)
    run(back_up)
    shop.order(old, 1)
    assert "orders-0  ends at offset" in run(check_old, 1).stdout
    run(back_up)
    verdict = run(check_old).stdout
    assert verdict.startswith("the cluster matches backup ")
    old.stop()
    assert "copied again" not in run(restore).stderr
    assert run(check_new).stdout == verdict
    shop.order(new, 10)
    run(take_over)
    old.start()
    assert run(*commands("Check the old cluster", primary=old.name, ID=verdict.split()[-1])).stdout == verdict
    old.destroy()


def test_a_rehearsal_a_switch_and_failing_back_lose_and_repeat_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:
        shop, primary = Shop(), Site(stack, "primary", "flyq admin cluster init --dir primary", 1)
        standby = Site(stack, "standby", "flyq admin cluster init --dir standby --like primary", 1)
        with connect(primary) as source, connect(standby) as target:
            source.admin.create_topics({"orders": {"num_partitions": 3}})
            shop.order(primary, 100)
            backup = source.admin.create_backup("backups")
            target.admin.restore_backup("backups", standby=True)

        init, *steps = commands("Rehearse", ID=backup.backup_id)
        rehearsal = Site(stack, "rehearsal", init, 1)
        for step in steps:
            run(step)
        (copy := Shop()).bill(rehearsal, 100)
        assert sorted(copy.billed) == shop.sent
        rehearsal.destroy()

        switch(shop, primary, standby)
        init, follow = commands("Fail back")
        home = Site(stack, "home", init, 1)
        run(follow)
        switch(shop, standby, home)
        shop.bill(home, len(shop.sent) - len(shop.billed))
        assert sorted(shop.billed) == shop.sent
