"""Doctor checks for addresses and brokers, without I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.broker.monitoring.health import LOW_DISK
from flyq.cli.common.output import short_seconds
from flyq.cli.doctor.facts import BrokerFacts, Facts, Probe
from flyq.cli.doctor.finding import ERROR, INFO, OK, WARNING, Finding, some
from flyq.model import reasons as codes
from flyq.model.disk_health import disk_reasons
from flyq.model.feature_levels import KAFKA_LEVEL
from flyq.model.messages.broker import DescribeBrokerResponse
from flyq.model.units import format_size

SHORT_DISK = 0.15
SLOW_FSYNC_US = 250_000
LATE_LOOP_US = 50_000
ENOUGH = 100
"""Minimum sample count for a p99. With fewer, a single outlier, such as at startup, would determine it."""
OPEN_FILES_SHARE = 0.8
CLOCK_MS, CLOCK_FAR_MS = 1_000, 30_000
CERTIFICATE_DAYS = 30
DAY_MS = 86_400_000
IN_MEMORY = ("tmpfs", "ramfs")
REMOTE = ("nfs", "nfs4", "cifs", "smb3", "fuse.sshfs", "9p")


def bootstrap(facts: Facts) -> Iterator[Finding]:
    """Check that a broker responds at each bootstrap address."""
    answered = [one for one in facts.bootstrap if one.broker_id is not None]
    for one in facts.bootstrap:
        what = f"bootstrap {one.address}"
        if one.broker_id is not None:
            seen = f"broker {one.broker_id} of cluster {one.cluster_id} responded in {one.took_ms:g} ms"
            yield Finding(OK, codes.BOOTSTRAP_UNREACHABLE, what, seen)
        elif one.error_name == "NotUpgraded":
            advice = "use the client port (listen.port, 7171 by default) and a host name that the broker allows"
            yield Finding(ERROR, codes.NOT_FLYQ, what, one.error, advice)
        else:
            advice = "start the broker, or check the address and firewall"
            severity = WARNING if answered else ERROR
            yield Finding(severity, codes.BOOTSTRAP_UNREACHABLE, what, one.error, advice)


def advertised(facts: Facts) -> Iterator[Finding]:
    """Check that each broker is reachable from this machine at its advertised address."""
    for one in facts.advertised:
        what = f"broker {one.expected} at {one.address}"
        if one.broker_id == one.expected:
            yield Finding(OK, codes.ADVERTISED_UNREACHABLE, what, f"reachable from here, in {one.took_ms:g} ms")
            continue
        seen = one.error or f"this address belongs to broker {one.broker_id}"
        advice = "start the broker; if it is running, set its listen.advertise to an address that clients can reach"
        if one.broker_id is not None:
            advice = "two brokers advertise the same address: correct listen.advertise"
        yield Finding(ERROR, codes.ADVERTISED_UNREACHABLE, what, seen, advice)


def cluster_ids(facts: Facts) -> Iterator[Finding]:
    """Check that all responding brokers belong to the same cluster."""
    found: dict[str, list[str]] = {}
    for one in (*facts.bootstrap, *facts.advertised):
        if one.broker_id is not None:
            found.setdefault(one.cluster_id, []).append(one.address)
    if len(found) > 1:
        seen = "; ".join(f"{cluster}: {some(addresses)}" for cluster, addresses in found.items())
        advice = "these are different clusters: use the addresses of only one"
        yield Finding(ERROR, codes.CLUSTER_ID, "cluster id", seen, advice)
    elif found:
        yield Finding(OK, codes.CLUSTER_ID, "cluster id", f"{next(iter(found))} everywhere")


def versions(facts: Facts) -> Iterator[Finding]:
    """Check that all brokers run the same version and support the same feature level."""
    levels = {broker.broker_id: broker.level for broker in facts.cluster.brokers} if facts.cluster else {}
    found: dict[str, list[str]] = {}
    for broker_id, one in _by_broker(facts).items():
        found.setdefault(_release(one.version, levels.get(broker_id)), []).append(str(broker_id))
    if len(found) > 1:
        seen = "; ".join(f"{version}: {some(sorted(brokers))}" for version, brokers in sorted(found.items()))
        advice = "upgrade all brokers to the same version"
        yield Finding(WARNING, codes.VERSIONS, "versions of brokers", seen, advice)
    elif found:
        version = next(iter(found))
        if version != facts.version:
            seen = f"brokers are {version}, this command is {facts.version}"
            yield Finding(INFO, codes.VERSIONS, "versions", seen, "use the same CLI version as the brokers")
        else:
            yield Finding(OK, codes.VERSIONS, "versions", f"{version} everywhere")
    if facts.cluster is not None and levels:
        most, now = max(levels.values()), facts.cluster.feature_level
        if behind := sorted(str(broker_id) for broker_id, level in levels.items() if level < most):
            seen = f"the cluster is at {now}; brokers support levels up to {most}, except broker {some(behind)}"
            advice = "upgrade the remaining brokers to enable features that need the new level"
            yield Finding(INFO, codes.FEATURE_LEVEL, "feature level", seen, advice)
        else:
            yield Finding(OK, codes.FEATURE_LEVEL, "feature level", f"{now}; all brokers support levels up to {most}")


def _release(version: str, level: int | None) -> str:
    """Correct the version of release 0.2.0, which reports 0.1.0 but supports a higher feature level."""
    if version != "0.1.0":
        return version
    if level is None:
        return "0.1.0 or 0.2.0"
    return "0.2.0" if level >= KAFKA_LEVEL else version


def accelerators(facts: Facts) -> Iterator[Finding]:
    """Whether this installation and the brokers use the compiled modules."""
    advice = "the pure Python implementation is slower; see the runbook"
    if facts.accelerator_problem:
        yield Finding(INFO, codes.ACCELERATOR, "accelerator", f"not in use here: {facts.accelerator_problem}", advice)
    else:
        yield Finding(OK, codes.ACCELERATOR, "accelerator", "in use here")
    if without := [
        str(number) for number, one in sorted(facts.brokers.items()) if one.about and not one.about.accelerator
    ]:
        yield Finding(INFO, codes.ACCELERATOR, "accelerator", f"not in use on broker {some(without)}", advice)


def _by_broker(facts: Facts) -> dict[int, Probe]:
    return {one.broker_id: one for one in (*facts.bootstrap, *facts.advertised) if one.broker_id is not None}


def brokers(facts: Facts) -> Iterator[Finding]:
    """Check each broker's fencing state and self-reported diagnostics."""
    fenced = {broker.broker_id for broker in facts.cluster.brokers if broker.fenced} if facts.cluster else set()
    for number in sorted(fenced):
        seen = "the broker is fenced after missing heartbeats and leads no partitions"
        advice = "start the broker, or check its log for connection errors"
        yield Finding(ERROR, codes.BROKER_FENCED, f"broker {number}", seen, advice)
    for described in facts.cluster.brokers if facts.cluster else ():
        about = facts.brokers.get(described.broker_id, BrokerFacts()).about
        for code, seen in disk_reasons(described, [reason.code for reason in about.reasons] if about else ()):
            yield Finding(ERROR, code, f"broker {described.broker_id}", seen, "see the runbook")
    for number, broker in sorted(facts.brokers.items()):
        what = f"broker {number}"
        if broker.about is None:
            if broker.error_name == "UnknownApi":
                advice = "upgrade the broker to this version"
                yield Finding(INFO, codes.NOT_TOLD, what, "the broker is too old to report diagnostics", advice)
            else:
                advice = "check the broker's process and log"
                yield Finding(ERROR, codes.BROKER_UNREACHABLE, what, broker.error, advice)
            continue
        wrong = [finding for check in _CHECKS for finding in check(what, broker, broker.about, facts.now_ms)]
        yield from wrong
        if not wrong:
            about = broker.about
            yield Finding(OK, codes.BROKER_UNREACHABLE, what, _summary(about))


def _summary(about: DescribeBrokerResponse) -> str:
    fsync = f"fsync p99 {about.fsync.p99_us / 1000:g} ms" if about.fsync.count else "nothing flushed yet"
    return (
        f"{about.filesystem or 'disk'} {format_size(about.disk_free)} free, {fsync}, "
        f"loop lag p99 {about.loop_lag.p99_us / 1000:g} ms, {about.open_files} of {about.open_files_limit} files open"
    )


def _own_reasons(what: str, broker: BrokerFacts, about: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    for reason in about.reasons:
        yield Finding(ERROR, reason.code, what, reason.text, "see the runbook")


def _clock(what: str, broker: BrokerFacts, about: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    off = abs(broker.ahead_ms) - broker.unsure_ms
    if about.wall_ms >= 0 and off > CLOCK_MS:
        way = "ahead of" if broker.ahead_ms > 0 else "behind"
        seen = f"its clock is {short_seconds(abs(broker.ahead_ms) / 1000)} {way} this machine's"
        advice = "synchronize both clocks with NTP: timestamps, retention and certificates depend on them"
        yield Finding(ERROR if off > CLOCK_FAR_MS else WARNING, codes.CLOCK, what, seen, advice)


def _disk(what: str, broker: BrokerFacts, about: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    if about.disk_total > 0 and LOW_DISK * about.disk_total <= about.disk_free < SHORT_DISK * about.disk_total:
        seen = (
            f"{format_size(about.disk_free)} of {format_size(about.disk_total)} are free"  # brokers report < LOW_DISK
        )
        advice = "shorten retention, delete topics, or add disk space"
        yield Finding(WARNING, codes.DISK_FULL, what, seen, advice)
    if about.filesystem in IN_MEMORY:
        seen = f"its data directory is on {about.filesystem}: data is lost on reboot"
        yield Finding(WARNING, codes.FILESYSTEM, what, seen, "move broker.data_dir to a disk")
    elif about.filesystem in REMOTE:
        seen = f"its data directory is on {about.filesystem}: fsync may be less durable than on a local disk"
        yield Finding(WARNING, codes.FILESYSTEM, what, seen, "use a local disk with ext4 or xfs")


def _fsync(what: str, broker: BrokerFacts, about: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    if about.fsync.count >= ENOUGH and about.fsync.p99_us > SLOW_FSYNC_US:
        seen = f"fsync p99 exceeds {SLOW_FSYNC_US // 1000} ms (p50 {about.fsync.p50_us / 1000:g} ms)"
        advice = "acks=all waits for fsync: use a faster disk or reduce other I/O"
        yield Finding(WARNING, codes.SLOW_FSYNC, what, seen, advice)
    if about.loop_lag.count >= ENOUGH and about.loop_lag.p99_us > LATE_LOOP_US:
        seen = f"event loop lag p99 exceeds {LATE_LOOP_US // 1000} ms: the broker is short of CPU"
        advice = "reduce other load, or use more brokers or a faster machine"
        yield Finding(WARNING, codes.LOOP_LAG, what, seen, advice)


def _files(what: str, broker: BrokerFacts, about: DescribeBrokerResponse, _: int) -> Iterator[Finding]:
    limit = about.open_files_limit
    if limit > 0 and about.open_files > OPEN_FILES_SHARE * limit:
        seen = f"{about.open_files} of at most {limit} files are open"
        advice = "raise the limit (LimitNOFILE of the unit, ulimit -n), or lower storage.open_segment_files"
        yield Finding(WARNING, codes.OPEN_FILES, what, seen, advice)


def _certificates(what: str, broker: BrokerFacts, about: DescribeBrokerResponse, now_ms: int) -> Iterator[Finding]:
    for problem in dict.fromkeys(certificate.problem for certificate in about.certificates if certificate.problem):
        advice = "replace the files and run flyq config check before restarting (docs/operations/deploy.md)"
        yield Finding(ERROR, codes.CERTIFICATE, what, problem, advice)
    for certificate in about.certificates:
        left = certificate.expires_ms - now_ms
        if left < CERTIFICATE_DAYS * DAY_MS:
            when = f"expires in {max(0, left) // DAY_MS} days" if left > 0 else "has expired"
            advice = "run flyq admin certificates renew (docs/operations/deploy.md)"
            severity = WARNING if left > 0 else ERROR
            yield Finding(severity, codes.CERTIFICATE, what, f"its {certificate.use} certificate {when}", advice)
    if about.exposed:
        seen = "the broker accepts plaintext connections from other machines"
        yield Finding(
            WARNING, codes.PLAIN_TEXT, what, seen, "enable TLS, or listen only on loopback or a trusted network"
        )


_CHECKS = (_own_reasons, _clock, _disk, _fsync, _files, _certificates)
