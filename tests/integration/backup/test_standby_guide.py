"""The commands of docs/operations/standby.md, in order, between two secured clusters of three brokers."""

from __future__ import annotations

import contextlib
import re
import shutil
from pathlib import Path

import pytest
from confluent_kafka import Producer

import flyq
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.backup.object_stores import READ_ONLY, cloud_environment, seaweedfs
from tests.support.backup.sites import Site, run
from tests.support.commands import ROOT
from tests.support.programs import conda
from tests.support.timeouts import LONG_SECONDS

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]

PASSWORD = "a long enough password"


class Shop:
    """The applications. Only `site`, which gives them an address, ever changes."""

    def __init__(self, site: Site) -> None:
        self.site = site
        shutil.copy("primary/authority.pem", "shop.pem")
        with flyq.sync.connect(**flyq.connection_settings("primary/client.toml")) as client:
            client.admin.create_topics(["orders", "emails"])
            client.admin.create_user("shop", PASSWORD)
            kinds = ResourceKind.TOPIC, ResourceKind.GROUP, ResourceKind.TRANSACTIONAL_ID
            client.admin.alter_acls([Acl("User:shop", Operation.ALL, kind, "*") for kind in kinds])
        self.token = run("flyq admin tokens create shop --config primary/client.toml").stdout.strip()

    def order(self, *values: bytes, commit: bool = True) -> None:
        login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "shop", "sasl.password": PASSWORD}
        tls = {"security.protocol": "SASL_SSL", "ssl.ca.location": "shop.pem"}
        producer = Producer({"bootstrap.servers": self.site.kafka_address, "transactional.id": "shop"} | login | tls)
        producer.init_transactions(LONG_SECONDS)
        producer.begin_transaction()
        for value in values:
            producer.produce("orders", value)
            producer.produce("emails", value)
        assert not producer.flush(LONG_SECONDS)
        if commit:
            producer.commit_transaction(LONG_SECONDS)

    def handle(self, *values: bytes) -> list[int]:
        """Check that the group and the queue get exactly these values next. Return the group's offsets."""
        login = f'tls = true\nauthority = "shop.pem"\ntoken = "{self.token}"\n'
        Path("shop.toml").touch(0o600)
        Path("shop.toml").write_text(f'[client]\nbootstrap_servers = "{self.site.address}"\n{login}')
        with flyq.sync.connect(**flyq.connection_settings("shop.toml")) as client:
            with client.consumer("orders", group_id="billing", auto_offset_reset="earliest") as consumer:
                records = [consumer.getone() for _ in values]
                consumer.commit()
            with client.worker("emails", group_id="senders") as worker:
                for value, job in zip(values, worker, strict=False):
                    assert job.record.value == value
                    job.accept()
        assert tuple(record.value for record in records) == values
        return [record.offset for record in records]


def test_the_applications_continue_with_only_a_new_address(tmp_path, monkeypatch):
    page = (ROOT / "docs/operations/standby.md").read_text()
    init, back_up, follow, fail_over, take_over = re.findall(r"^ *(flyq .*)$", page, re.MULTILINE)
    monkeypatch.chdir(tmp_path)
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(seaweedfs(conda.program("weed"), tmp_path / "seaweedfs"))
        stack.enter_context(cloud_environment(port, tmp_path))
        primary = Site(stack, "primary", "flyq admin cluster init --dir primary")
        shop = Shop(primary)
        standby = Site(stack, "standby", init.split(" --brokers")[0])
        for value in b"first", b"second":
            shop.order(value)
            shop.handle(value)
            shop.order(b"aborted by the next producer", commit=False)
            run(back_up)
            assert "copied again" not in run(follow, **READ_ONLY).stderr
        assert "standby" in standby.health()
        shop.order(b"waiting")
        shop.order(b"open", commit=False)
        run(back_up)
        [offset] = shop.handle(b"waiting")  # after the last backup, so it is handled again
        primary.destroy()

        printed = run(fail_over, **READ_ONLY).stderr
        assert "brings back user shop" in printed and "copied again" not in printed
        shop.site = standby
        shop.order(b"new")
        assert shop.handle(b"waiting", b"new")[0] == offset
        assert "stop the schedule" in run(follow, 1, **READ_ONLY).stderr
        run(take_over)
        assert "standby" not in standby.health()
