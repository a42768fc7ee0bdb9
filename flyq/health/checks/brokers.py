"""Checks of the brokers."""

from __future__ import annotations

import re
from collections.abc import Iterator

from flyq.health import codes
from flyq.health.checks.clocks import CLOCK_SKEW_WARNING_MS, skew_severity
from flyq.health.codes import ERROR, INFO, WARNING
from flyq.health.disks import LOW_DISK_FRACTION, disk_reasons
from flyq.health.facts import BrokerFacts, Facts, Probe
from flyq.health.finding import Finding, Subject, broker_subject, passed, unknown
from flyq.health.reachability import is_alive, unreachable_text
from flyq.health.slow_brokers import slow_broker_notices
from flyq.model.listeners import KAFKA, listener_protocols
from flyq.model.messages.broker import DescribeBrokerResponse, LatencyInfo
from flyq.model.reports.limits import abbreviate
from flyq.model.slow_broker import suspension_text
from flyq.model.units import format_size, short_seconds

DISK_FREE_WARNING_FRACTION = 0.15
SLOW_FSYNC_US = 250_000
SLOW_LOOP_US = 50_000
MIN_SAMPLES = 100
"""Minimum sample count for a p99. With fewer samples, one outlier, such as at startup, would determine the p99."""
MIN_RECENT_FLUSHES = 5
"""Minimum sample count for a recent median. A slow disk completes few flushes."""
OPEN_FILES_WARNING_FRACTION = 0.8
CERTIFICATE_WARNING_DAYS = 30
DAY_MS = 86_400_000
MEMORY_FILESYSTEMS = ("tmpfs", "ramfs")
NETWORK_FILESYSTEMS = ("nfs", "nfs4", "cifs", "smb3", "fuse.sshfs", "9p")
_CHECK_PROCESS = "check the broker's process and log"


def listeners(facts: Facts) -> Iterator[Finding]:
    """Check that an additional listener exists on every broker."""
    registered = facts.cluster.brokers if facts.cluster else []
    present = {broker.broker_id: set(listener_protocols(broker.endpoints)) for broker in registered}
    expected = set().union(*present.values())
    for broker_id, found in present.items():
        for name, protocol in sorted(expected - found):
            key = f"listeners.{name}.{'kafka_port' if protocol == KAFKA else 'port'}"
            observation = f"lacks {key}, so clients of the listener {name} cannot reach it"
            advice = "configure the listener on this broker as on the others, and restart it"
            yield Finding(codes.ADVERTISED_UNREACHABLE, f"broker {broker_id}", observation, advice)


def cluster_ids(facts: Facts) -> Iterator[Finding]:
    """Check that all responding brokers belong to the same cluster."""
    found: dict[str, list[str]] = {}
    for probe in (*facts.bootstrap, *facts.advertised):
        if probe.broker_id is not None:
            found.setdefault(probe.cluster_id, []).append(probe.address)
    if len(found) > 1:
        observation = "; ".join(f"{cluster}: {abbreviate(addresses)}" for cluster, addresses in found.items())
        advice = "these are different clusters: use the addresses of only one"
        yield Finding(codes.CLUSTER_ID, "cluster id", observation, advice)
    elif found:
        yield passed(codes.CLUSTER_ID, "cluster id", f"{next(iter(found))} on {_responders(facts)}")


def versions(facts: Facts) -> Iterator[Finding]:
    """Check that all brokers run the same version."""
    found: dict[str, list[str]] = {}
    for broker_id, probe in _by_broker(facts).items():
        found.setdefault(probe.version, []).append(str(broker_id))
    if len(found) > 1:
        oldest_first = sorted(found, key=lambda version: [int(number) for number in re.findall(r"[0-9]{1,9}", version)])
        observation = "; ".join(f"{version}: {abbreviate(sorted(found[version]))}" for version in oldest_first)
        advice = "upgrade all brokers to the same version"
        yield Finding(codes.VERSIONS, "versions of brokers", observation, advice)
    elif found:
        version = next(iter(found))
        if version != facts.version:
            observation = f"the brokers run {version}, this command is {facts.version}"
            yield Finding(codes.VERSIONS, "versions", observation, "use the same CLI version as the brokers", INFO)
        else:
            yield passed(codes.VERSIONS, "versions", f"{version} on {_responders(facts)}")


def accelerators(facts: Facts) -> Iterator[Finding]:
    """Check whether this installation and the brokers use the compiled modules."""
    advice = "the pure Python implementation is slower; see the runbook"
    if facts.accelerator_problem:
        yield Finding(codes.ACCELERATOR, "accelerator", f"not in use here: {facts.accelerator_problem}", advice)
    else:
        yield passed(codes.ACCELERATOR, "accelerator", "in use here")
    if pure_python := [
        str(broker_id)
        for broker_id, broker in sorted(facts.brokers.items())
        if broker.about and not broker.about.accelerator
    ]:
        yield Finding(codes.ACCELERATOR, "accelerator", f"not in use on broker {abbreviate(pure_python)}", advice)


def builds(facts: Facts) -> Iterator[Finding]:
    """Report which brokers run the compiled core."""
    brokers: dict[str, list[str]] = {}
    for broker_id, broker in sorted(facts.brokers.items()):
        if broker.about:
            brokers.setdefault("compiled" if broker.about.compiled_core else "interpreted", []).append(str(broker_id))
    if brokers:
        seen = "; ".join(f"{build} on broker {abbreviate(ids)}" for build, ids in sorted(brokers.items()))
        yield passed(codes.ACCELERATOR, "core", seen)


def _by_broker(facts: Facts) -> dict[int, Probe]:
    return {probe.broker_id: probe for probe in (*facts.bootstrap, *facts.advertised) if probe.broker_id is not None}


def _responders(facts: Facts) -> str:
    """Name the brokers that responded, because a finding says nothing about the others."""
    responded = _by_broker(facts)
    known = {*facts.brokers, *(info.broker_id for info in (facts.cluster.brokers if facts.cluster else ()))}
    if known and known <= responded.keys():
        return "all brokers"
    return f"broker {abbreviate([str(broker_id) for broker_id in sorted(responded)])}"


def state(facts: Facts) -> Iterator[Finding]:
    """Report the brokers that are fenced or do not respond, and the problems that the others report."""
    registered = {it.broker_id: it for it in facts.cluster.brokers} if facts.cluster else {}
    for broker_id in sorted({*registered, *facts.brokers}):
        subject, described, broker = broker_subject(broker_id), registered.get(broker_id), facts.brokers.get(broker_id)
        if described is not None and described.fenced:
            observation = "the broker is fenced after missing heartbeats and leads no partitions"
            advice = "start the broker, or check its log for connection errors"
            yield Finding(codes.BROKER_FENCED, subject, observation, advice)
        if broker is not None and broker.about is None:
            yield from _without_diagnostics(facts, broker_id, broker)
        reported = [(it.code, it.text) for it in broker.about.reasons] if broker and broker.about else []
        if described is not None:  # the metadata knows the disk of a broker that does not report it
            reported += disk_reasons(described, dict(reported))
        for code, text in reported:
            yield Finding(code, subject, text)


def notices(facts: Facts) -> Iterator[Finding]:
    """Report what brokers notice without failing their health probes."""
    for broker_id, about in facts.broker_descriptions().items():
        for notice in about.notices:
            severity = reported_severity(notice.code, advisory=notice.advisory)
            yield Finding(notice.code, broker_subject(broker_id), notice.text, severity=severity)


def reported_severity(code: str, *, advisory: bool) -> str:
    """Return the severity of a problem or notice that a broker reports about itself."""
    return INFO if advisory else codes.describe(code).severity


def slowness(facts: Facts) -> Iterator[Finding]:
    """Report the brokers that are slow or demoted."""
    registered = facts.cluster.brokers if facts.cluster else []
    for described in registered:
        subject = broker_subject(described.broker_id)
        for code, observation in slow_broker_notices(described, registered, facts.partitions):
            yield Finding(code, subject, observation)
        if described.suspension and not (described.slow or described.demoted):
            yield passed(codes.SLOW_BROKER, subject, suspension_text(described))


def machines(facts: Facts) -> Iterator[Finding]:
    """Check each broker's clock, disk, open files and certificates."""
    for broker_id, about in facts.broker_descriptions().items():
        subject, broker = broker_subject(broker_id), facts.brokers[broker_id]
        found = [finding for check in _CHECKS for finding in check(subject, broker, about, facts.now_ms)]
        yield from found
        has_reported = about.reasons or not all(notice.advisory for notice in about.notices)
        if not has_reported and not any(finding.is_problem for finding in found):
            yield passed(codes.BROKER_UNREACHABLE, subject, _summary(about))


def _without_diagnostics(facts: Facts, broker_id: int, broker: BrokerFacts) -> Iterator[Finding]:
    if broker.error in facts.denied:
        return
    subject, observation = broker_subject(broker_id), unreachable_text(facts.cluster, broker_id, broker.error)
    if not is_alive(facts.cluster, broker_id):
        yield Finding(codes.BROKER_UNREACHABLE, subject, observation, _CHECK_PROCESS)
    elif broker.timed_out:
        yield unknown(codes.BROKER_UNREACHABLE, subject, observation, _CHECK_PROCESS)
    else:
        advice = "its disk, clock and certificates were not checked; see the finding for its address"
        yield Finding(codes.BROKER_UNREACHABLE, subject, observation, advice, WARNING)


def _summary(diagnostics: DescribeBrokerResponse) -> str:
    flushes, lag = diagnostics.recent_fsync or diagnostics.fsync, diagnostics.recent_loop_lag or diagnostics.loop_lag
    idle = "nothing flushed recently" if diagnostics.fsync.count else "nothing flushed yet"
    fsync = f"fsync p99 {flushes.p99_us / 1000:g} ms" if flushes.count else idle
    return (
        f"{diagnostics.filesystem or 'disk'} {format_size(diagnostics.disk_free)} free, {fsync}, "
        f"loop lag p99 {lag.p99_us / 1000:g} ms, "
        f"{diagnostics.open_files} of {diagnostics.open_files_limit} files open"
    )


def _clock(subject: Subject, broker: BrokerFacts, diagnostics: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    # The broker's clock is `ahead_ms` ahead of this machine's. `unsure_ms` is the uncertainty of that measurement.
    skew_ms = abs(broker.ahead_ms) - broker.unsure_ms
    if diagnostics.wall_ms >= 0 and skew_ms > CLOCK_SKEW_WARNING_MS:
        direction = "ahead of" if broker.ahead_ms > 0 else "behind"
        observation = f"its clock is {short_seconds(abs(broker.ahead_ms) / 1000)} {direction} this machine's"
        yield Finding(codes.CLOCK, subject, observation, severity=skew_severity(skew_ms))


def _disk(subject: Subject, broker: BrokerFacts, diagnostics: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    # Below LOW_DISK_FRACTION, the broker reports the problem itself.
    if (
        diagnostics.disk_total > 0
        and LOW_DISK_FRACTION * diagnostics.disk_total
        <= diagnostics.disk_free
        < DISK_FREE_WARNING_FRACTION * diagnostics.disk_total
    ):
        observation = f"{format_size(diagnostics.disk_free)} of {format_size(diagnostics.disk_total)} are free"
        advice = "shorten retention, delete topics, or add disk space"
        yield Finding(codes.DISK_FULL, subject, observation, advice, WARNING)
    if diagnostics.filesystem in MEMORY_FILESYSTEMS:
        observation = f"its data directory is on {diagnostics.filesystem}: data is lost on reboot"
        yield Finding(codes.FILESYSTEM, subject, observation, "move broker.data_dir to a disk")
    elif diagnostics.filesystem in NETWORK_FILESYSTEMS:
        observation = (
            f"its data directory is on {diagnostics.filesystem}: fsync may be less durable than on a local disk"
        )
        yield Finding(codes.FILESYSTEM, subject, observation, "use a local disk with ext4 or xfs")
    elif diagnostics.filesystem == "zfs":
        observation = "its data directory is on zfs, where the disk reserve takes no space: a full disk may stay full"
        advice = "keep free space that you can release, such as another dataset's reservation, or use ext4 or xfs"
        yield Finding(codes.FILESYSTEM, subject, observation, advice)


def _is_still_slow(since_start: LatencyInfo, recent: LatencyInfo | None, limit_us: int) -> bool:
    """Return whether the p99 exceeds the limit, both since the broker's start and recently.

    The recent samples alone are too few for a p99, but show when the cause has ended.
    """
    return since_start.count >= MIN_SAMPLES and min(since_start.p99_us, (recent or since_start).p99_us) > limit_us


def _fsync(subject: Subject, broker: BrokerFacts, diagnostics: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    advice, recent = "acks=all waits for fsync: use a faster disk or reduce other I/O", diagnostics.recent_fsync
    if _is_still_slow(diagnostics.fsync, recent, SLOW_FSYNC_US):
        median_ms = (recent or diagnostics.fsync).p50_us / 1000
        observation = f"fsync p99 exceeds {SLOW_FSYNC_US // 1000} ms (p50 {median_ms:g} ms)"
        yield Finding(codes.SLOW_FSYNC, subject, observation, advice)
    elif recent is not None and recent.count >= MIN_RECENT_FLUSHES and recent.p50_us > SLOW_FSYNC_US:
        observation = f"most recent flushes exceed {SLOW_FSYNC_US // 1000} ms (mean {recent.mean_us // 1000} ms)"
        yield Finding(codes.SLOW_FSYNC, subject, observation, advice)
    if _is_still_slow(diagnostics.loop_lag, diagnostics.recent_loop_lag, SLOW_LOOP_US):
        observation = f"event loop lag p99 exceeds {SLOW_LOOP_US // 1000} ms: the broker is short of CPU"
        advice = "reduce other load, or use more brokers or a faster machine"
        yield Finding(codes.LOOP_LAG, subject, observation, advice)


def _files(subject: Subject, broker: BrokerFacts, diagnostics: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    limit = diagnostics.open_files_limit
    if limit > 0 and diagnostics.open_files > OPEN_FILES_WARNING_FRACTION * limit:
        observation = f"{diagnostics.open_files} of at most {limit} files are open"
        advice = "raise the limit (LimitNOFILE of the unit, ulimit -n), or lower storage.open_segment_files"
        yield Finding(codes.OPEN_FILES, subject, observation, advice)


def _certificates(
    subject: Subject, broker: BrokerFacts, diagnostics: DescribeBrokerResponse, now_ms: int
) -> Iterator[Finding]:
    for problem in dict.fromkeys(
        certificate.problem for certificate in diagnostics.certificates if certificate.problem
    ):
        advice = "replace the files and run flyq config check before restarting (docs/operations/certificates.md)"
        yield Finding(codes.CERTIFICATE, subject, problem, advice, ERROR)
    for certificate in diagnostics.certificates:
        remaining_ms = certificate.expires_ms - now_ms
        if remaining_ms < CERTIFICATE_WARNING_DAYS * DAY_MS:
            when = f"expires in {max(0, remaining_ms) // DAY_MS} days" if remaining_ms > 0 else "has expired"
            advice = "run flyq admin certificates renew (docs/operations/certificates.md)"
            severity = WARNING if remaining_ms > 0 else ERROR
            yield Finding(codes.CERTIFICATE, subject, f"its {certificate.use} certificate {when}", advice, severity)
    if diagnostics.exposed:
        observation = "the broker accepts plaintext connections from other machines"
        yield Finding(
            codes.PLAIN_TEXT, subject, observation, "enable TLS, or listen only on loopback or a trusted network"
        )


_CHECKS = (_clock, _disk, _fsync, _files, _certificates)
