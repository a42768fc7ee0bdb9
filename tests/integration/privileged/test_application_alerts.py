"""Healthy applications raise no alert, and failing ones are named: by Prometheus, `doctor` and the overview.

The shipped rules and the broker's thresholds run `SPEED` times as fast.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time

import pytest

import flyq
from flyq.app.config import StorageSection
from flyq.cli.root import run
from flyq.host.ports import free_ports
from flyq.model.reports.group_lag import GROUP_LATE_SECONDS
from tests.compat.versions import CURRENT, RELEASES, shared_release
from tests.support.applications.misleading_lag import AHEAD, FAULTY, HEALTHY, NEW, MisleadingApplications
from tests.support.applications.monitored import NEW_POD, OLD_POD, Applications
from tests.support.brokers.pages import page
from tests.support.kafka.listener import kafka_broker
from tests.support.programs import newest_python
from tests.support.programs.prometheus import CONFIGURATION, RULES, Prometheus
from tests.support.waiting import until

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]

SPEED = 20
LATE_SECONDS = GROUP_LATE_SECONDS // SPEED
LONGEST_WINDOW_SECONDS = 15 * 60 // SPEED
WAIT = {"seconds": 240, "pause": 1}
MACHINE_ALERTS = "Flyq(ProduceSlow|FsyncSlow|EventLoopLag|DiskLow|DiskFullSoon|ClusterDown|TargetDown)"
MACHINE_FINDINGS = "slow-fsync,event-loop-lag,disk-full,filesystem,open-files"
"""These depend on the test's machine, and not on the applications. A busy one exceeds the short scrape timeout."""
DJANGO_QUEUES = ("current-tasks", "released-tasks")
SCHEDULED = {
    "current-scheduled": "current-scheduled",
    "released-scheduled": "released-scheduled",
    **{queue: f"{queue}.default" for queue in DJANGO_QUEUES},
}
"""The topic of each queue with a schedule."""
CATCHING_UP = dict.fromkeys(NEW, "is catching up")


def configure(directory, broker, exporter_port, relay_ports):
    def shorten(match):
        seconds = int(match[2]) * {"s": 1, "m": 60, "h": 3_600, "d": 86_400}[match[3]]
        return f"{match[1]}{max(1, seconds // SPEED)}s"

    rules = re.sub(r"(for: |offset |\[)(\d+)([smhd])\b", shorten, RULES.read_text())
    (directory / "alerts.yml").write_text(re.sub(rf"\b{GROUP_LATE_SECONDS}\b", str(LATE_SECONDS), rules))
    text = (CONFIGURATION / "prometheus.yml").read_text().replace("15s", "3s")
    text = text.replace('"localhost:7171", "localhost:7271", "localhost:7371"', f'"{broker.address}"')
    text = text.replace('"localhost:9308"', f'"127.0.0.1:{exporter_port}"')
    text += (
        f"  - job_name: outbox\n    static_configs: [{{targets: {[f'127.0.0.1:{port}' for port in relay_ports]}}}]\n"
    )
    assert '"localhost' not in text
    (directory / "prometheus.yml").write_text(text)
    return directory / "prometheus.yml"


class Site:
    def __init__(self, broker, applications, misleading, server, capfd):
        self.broker, self.applications, self.misleading = broker, applications, misleading
        self.server, self._capfd = server, capfd

    async def query(self, expression):
        try:
            return [row["metric"] for row in await self.server.query(expression)]
        except OSError:
            return []  # Prometheus is still starting

    async def alerts(self, severity="warning|critical"):
        """Return the name and subject of each alert that has ever fired."""
        selector = f'alertstate="firing",severity=~"{severity}",alertname!~"{MACHINE_ALERTS}"'
        found = [row["metric"] for row in await self.server.query(f"last_over_time(ALERTS{{{selector}}}[1h])")]
        return {(it["alertname"], it.get("group") or it.get("consumergroup") or it.get("outbox")) for it in found}

    async def overview(self):
        """Return the subjects of the problems, and those of the notices."""
        health = json.loads(await page(self.broker.address, "/v1/cluster/health?lag=1"))
        return [{row["what"].split()[-1] for row in health.get(key, ())} for key in ("reasons", "notices")]

    async def check_information(self, expected):
        """Wait until the overview and `doctor` have each group's text, and check that neither calls it a problem."""

        def lacking(rows, field):
            found = [(row["what"].split()[-1], row[field]) for row in rows]
            return [
                name for name, text in expected.items() if not any(name == it and text in seen for it, seen in found)
            ]

        async def lacking_in_overview():
            self.misleading.check_running()
            health = json.loads(await page(self.broker.address, "/v1/cluster/health?lag=1"))
            assert health["reasons"] == []
            return lacking(health.get("notices", ()), "reason")

        async def lacking_in_doctor():
            code, findings = await self.doctor()
            assert code == 0, findings
            return lacking([row for row in json.loads(findings)["findings"] if row["severity"] == "info"], "seen")

        async def wait_for_all(find_lacking):
            async def is_complete():
                return not await find_lacking()

            await until(is_complete, details=find_lacking, **WAIT)

        await wait_for_all(lacking_in_overview)
        await wait_for_all(lacking_in_doctor)  # failing jobs are not reported at the moment of their next attempt

    async def doctor(self):
        self._capfd.readouterr()
        arguments = ["doctor", "--format=json", "--timeout=1m", "--ignore", MACHINE_FINDINGS, "-b", self.broker.address]
        return await asyncio.to_thread(run, arguments), self._capfd.readouterr().out


async def wait_until_working(applications, client):
    """Wait until every application has started, and has caught up with what was written meanwhile."""
    waiting = {*applications.groups, *DJANGO_QUEUES}

    async def have_caught_up():
        listed = {listing.group.decode(): listing for listing in await client.admin.list_groups()}
        for group in waiting & listed.keys():
            lag = (await client.admin.group_lag(group)).get((SCHEDULED.get(group, group), 0))
            has_committed = any(it.offset for it in (await client.admin.group_offsets(group)).values())
            if lag and ("uncommitted" in group or (lag.records < 5 and (has_committed or lag.jobs))):
                waiting.remove(group)
        return not waiting and sum(name.startswith("flyq-") and it.members for name, it in listed.items()) == 6

    await until(have_caught_up, check=applications.check_running, details=lambda: str(waiting), **WAIT)


@pytest.fixture
async def site(prometheus, build_once, tmp_path, monkeypatch, capfd):
    monkeypatch.setattr("flyq.model.reports.group_lag.GROUP_LATE_SECONDS", LATE_SECONDS)
    monkeypatch.setattr("flyq.broker.monitoring.history.TREND_MS", 20_000 // SPEED)
    monkeypatch.setattr("flyq.groups.usage.RESTART_MS", 45_000 // SPEED)
    versions = {"current": CURRENT, "released": shared_release(build_once, list(RELEASES)[-1])}
    django_python, [port] = newest_python.interpreter(build_once), free_ports(1)
    async with (
        kafka_broker(tmp_path, storage=StorageSection(reserve_bytes=0, housekeeping_interval_ms=500)) as broker,
        flyq.connect(broker.address) as client,
        contextlib.aclosing(Applications(broker, client, tmp_path, versions)) as applications,
        contextlib.aclosing(MisleadingApplications(broker, client)) as misleading,
        CURRENT.spawn("flyq", "exporter", "--interval=2s", "-b", broker.address, f"--listen=127.0.0.1:{port}"),
    ):
        await misleading.start()
        await applications.start(django_python)
        await wait_until_working(applications, client)
        config = configure(tmp_path, broker, port, applications.relay_ports)
        async with Prometheus(prometheus.prometheus, config, tmp_path / "prometheus") as server:
            site = Site(broker, applications, misleading, server, capfd)
            scraped = "sum(flyq_outbox_relay_active) == 2 and count(kafka_consumergroup_lag) and count(flyq_queue_jobs)"
            await until(lambda: site.query(scraped), **WAIT)
            yield site


async def test_healthy_applications_raise_no_alert(site):
    deadline = time.monotonic() + LONGEST_WINDOW_SECONDS
    while time.monotonic() < deadline:
        problems, notices = await site.overview()
        code, findings = await site.doctor()
        assert (problems, code) == (set(), 0), findings
        assert not re.search("does not read|beyond the end|keep failing", findings), findings
        await asyncio.sleep(LATE_SECONDS / 3)
    site.applications.check_running()
    await site.check_information(CATCHING_UP)
    assert await site.alerts() == set()
    uncommitted = {group for group in site.applications.groups if "uncommitted" in group}
    assert await site.alerts("info") == {("FlyqGroupWithoutCommits", group) for group in uncommitted}
    assert notices >= {OLD_POD, *uncommitted} and notices.isdisjoint((AHEAD, *HEALTHY))
    for group in ("look", "current-dropped", "released-dropped", "kafka-dropped"):
        assert json.loads(await page(site.broker.address, f"/v1/groups/{group}"))["missed_records"]


@pytest.mark.parametrize("failure", ["hang", "kill"])
async def test_failing_applications_are_named(site, failure):
    await site.misleading.add_faulty()
    await site.check_information(CATCHING_UP | FAULTY)
    groups = {*site.applications.groups, *DJANGO_QUEUES, NEW_POD, AHEAD, *NEW}
    outboxes = {it["group"] for it in await site.query('flyq_consumer_group_members{group=~"flyq-outbox-.+"}')}
    assert len(outboxes) == 2
    late = {group for group in groups if "uncommitted" not in group}
    alerts = {("FlyqOutboxWithoutRelay", it["outbox"]) for it in await site.query("flyq_outbox_relay_active")}
    named = groups - late | outboxes
    if failure == "kill":  # a queue whose jobs all come from its own worker has no lag
        late -= set(SCHEDULED)
        named |= (elections := {f"flyq-schedules-{topic}" for topic in SCHEDULED.values()})
        alerts |= {("FlyqSchedulesWithoutWorker", group) for group in elections}
    alerts |= {("FlyqGroupLate", group) for group in late} | {("FlyqGroupWithoutMembers", "kafka-manual")}
    alerts |= {("FlyqGroupStuck", group) for group in ("kafka-manual", "current-old", NEW_POD)}
    getattr(site.applications, failure)()
    getattr(site.misleading, failure)()

    async def missing():
        problems, notices = await site.overview()
        return late - problems | named - problems - notices | alerts - await site.alerts()

    async def is_complete():
        return not await missing()

    await until(is_complete, details=missing, **WAIT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flyq.health.checks.cluster.abbreviate", ", ".join)
        patch.setattr("flyq.health.checks.groups.abbreviate", ", ".join)
        code, findings = await site.doctor()
    assert (code, [name for name in late | named if name not in findings]) == (10, [])
    assert [alert for alert in await site.alerts() if alert[1] in ("look", OLD_POD, *HEALTHY, *FAULTY)] == []
