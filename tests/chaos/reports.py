"""The report check: `health`, `doctor`, the metrics and the dashboard show a known problem, and clear afterwards."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from typing import NamedTuple

from flyq.health import codes
from tests.support.commands import environment

SHOW_SECONDS = 30.0
CLEAR_SECONDS = 90.0
UNRELATED = frozenset({
    # The test's setup and load.
    codes.PLAIN_TEXT, codes.FILESYSTEM, codes.RISKY_CONFIG, codes.LOOP_LAG, codes.CONSUMER_LAG,
    codes.BROKER_LOSS,
    # The queue workloads include jobs that always fail.
    codes.DEAD_LETTERS,
    # Earlier faults can leave these behind.
    codes.SLOW_FSYNC, codes.QUARANTINED, codes.DAMAGED_DATA, codes.COMPACTION, codes.DATA_LOSS,
    codes.RECORDS_SET_ASIDE,
})  # fmt: skip
"""Codes that neither show an impaired broker nor have to clear after it has recovered."""
_GAUGES = {
    "flyq_cluster_brokers_impaired": codes.DISK_STALLED,
    "flyq_partitions_data_loss": codes.DATA_LOSS,
    "flyq_partitions_leaderless": codes.LEADERLESS,
    "flyq_partitions_under_min_isr": codes.UNDER_MIN_ISR,
    "flyq_partitions_under_replicated": codes.UNDER_REPLICATED,
}
_HTTP_SECONDS = 30.0
_ABSENCE_PAUSE_SECONDS = 3.0
"""Shorter than the shortest stall (B6)."""


class Problem(NamedTuple):
    """A reported problem. `text` names the broker or partition."""

    code: str
    text: str


class NoReport(Exception):
    """A command or route gave no usable response."""


async def command(cluster, *arguments):
    """Run the CLI against the cluster. Returns the exit code, output and errors."""
    env = environment(FLYQ_BOOTSTRAP_SERVERS=cluster.bootstrap)
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "flyq", *arguments, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe, env=env
    )
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return process.returncode, out.decode(), err.decode()


async def _document(cluster, *arguments):
    code, out, err = await command(cluster, *arguments, "--format", "json")
    if code not in (0, 10) or (document := json.loads(out))["healthy"] != (code == 0):
        raise NoReport(f"exit code {code}: {err[-300:]}")
    return document


async def _get(node, path):
    status, body = await node.get(path, _HTTP_SECONDS)
    if status != 200:
        raise NoReport(f"{path} of {node!r}: {status} {body[:300]}")
    return json.loads(body)


def _health_problems(document):
    rows = [] if document["healthy"] else document["reasons"]
    return [Problem(row["code"], row["what"]) for row in rows]


async def _health(cluster, node):
    return _health_problems(await _document(cluster, "admin", "cluster", "health"))


async def _http_health(cluster, node):
    return _health_problems(await _get(node, "/v1/cluster/health"))


async def _dashboard(cluster, node):
    return _health_problems(await _get(node, "/v1/cluster/health?lag=1"))


async def _doctor(cluster, node):
    rows = (await _document(cluster, "doctor"))["findings"]
    problems = [row for row in rows if row["severity"] in ("error", "warning")]
    return [Problem(row["code"], f"{row['what']}: {row['seen']}") for row in problems]


def metric_problems(broker, text):
    """The problems that one broker's metrics show."""
    values = {name: float(value) for name, value in re.findall(r"^(flyq_\S+) (\S+)$", text, re.MULTILINE)}
    found = []
    for name, value in values.items():
        if value and (code := re.fullmatch(r'flyq_health_problems\{code="(.+)"\}', name)):
            found.append(Problem(code[1], f"broker {broker}"))
        elif value and name in _GAUGES:
            found.append(Problem(_GAUGES[name], name))
    if values.get("flyq_cluster_brokers", 0) < values.get("flyq_cluster_brokers_configured", 0):
        found.append(Problem(codes.BROKER_FENCED, "flyq_cluster_brokers"))
    return found


async def _metrics(cluster, node):
    nodes = [*cluster.brokers.values()]
    responses = await asyncio.gather(*(each.get("/metrics", 10.0) for each in nodes))
    found = []
    for each, (status, text) in zip(nodes, responses, strict=True):
        if status == 200:
            found += metric_problems(each.node_id, text)
        elif each.running:  # Prometheus shows this as `up == 0`. For a dead broker, the others' metrics must show it.
            found.append(Problem(codes.BROKER_UNREACHABLE, f"broker {each.node_id}"))
    return found


SOURCES = {
    "health": _health,
    "HTTP health": _http_health,
    "doctor": _doctor,
    "metrics": _metrics,
    "dashboard": _dashboard,
}


def about_broker(broker):
    """Select the problems that show that this broker is impaired."""
    name = re.compile(rf"broker {broker}\b|flyq_cluster_brokers$")
    return lambda problem: problem.code not in UNRELATED and bool(name.match(problem.text))


def about_code(broker, code):
    """Select this broker's problems with this code."""
    return lambda problem: problem.code == code and bool(re.match(rf"broker {broker}\b", problem.text))


def about_loss(tp):
    """Select the problems that show that this partition lost records. Metrics do not name the partition."""
    name = re.compile(rf"(?<![\w.-]){re.escape(str(tp))}\b|^flyq_partitions_data_loss$")
    return lambda problem: problem.code == codes.DATA_LOSS and bool(name.search(problem.text))


def about_availability(problem):
    """Select the problems that a recovered cluster must not report."""
    return problem.code not in UNRELATED


async def wrong_reports(cluster, node, predicate, *, shown, timeout, sources=SOURCES):
    """Poll each source until it has a selected problem, or none if not `shown`. Returns a line for each that did not.

    HTTP requests go to `node`.
    """
    deadline = time.monotonic() + timeout

    async def poll(name, read):
        while True:
            try:
                problems = await read(cluster, node)
            except NoReport as error:
                mismatch = f"{name} failed: {error}"
            else:
                selected = [*filter(predicate, problems)]
                if bool(selected) == shown:
                    return None
                codes = sorted({problem.code for problem in problems})
                mismatch = f"{name} does not show it, only {codes}" if shown else f"{name} still shows {selected[:3]}"
            if time.monotonic() > deadline:
                return mismatch
            await asyncio.sleep(1.0)

    return [*filter(None, await asyncio.gather(*(poll(name, read) for name, read in sources.items())))]


async def expect_shown(context, step, node, predicate):
    """Record a violation for each source that does not show the problem."""
    for text in await wrong_reports(context.cluster, node, predicate, shown=True, timeout=SHOW_SECONDS):
        context.violation(f"{step}: {text}")


async def expect_absent(context, step, node, predicate, *, until):
    """Record a violation for each source that shows the stall between now and the monotonic time `until`.

    The check ends if a broker is demoted. All its leaders then change at once, so that writes do wait for a thread.
    """
    while True:
        wrong = await wrong_reports(context.cluster, node, predicate, shown=False, timeout=0)
        if wrong and "flyq_cluster_broker_demoted{" in (await node.get("/metrics", 10.0))[1]:
            context.log(f"after a demotion, {wrong[0]}")
            return
        for text in wrong:
            context.violation(f"{step}, which should be tolerated: {text}")
        if wrong or time.monotonic() >= until:
            return
        await asyncio.sleep(_ABSENCE_PAUSE_SECONDS)


async def expect_agreement(context, step, node, predicate, *, until):
    """If the metrics show the problem at the monotonic time `until`, require every source to show it."""
    await asyncio.sleep(max(until - time.monotonic(), 0))
    if any(map(predicate, await _metrics(context.cluster, node))):
        context.log("the metrics show a problem, so all reports must")
        await expect_shown(context, step, node, predicate)


async def expect_cleared(context, step, node, predicate=about_availability):
    """Record a violation for each source that keeps showing a problem."""
    for text in await wrong_reports(context.cluster, node, predicate, shown=False, timeout=CLEAR_SECONDS):
        context.violation(f"{step}, afterwards: {text}")
