"""The checks for bootstrap and advertised addresses."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.health import codes
from flyq.health.client_problems import CONNECTION_ADVICE
from flyq.health.codes import ERROR, INFO, WARNING
from flyq.health.facts import Cause, Facts, Probe
from flyq.health.finding import Finding, passed, unknown
from flyq.health.reachability import is_alive, is_down, unreachable_text

_ADVERTISE = "set its listen.advertise to an address that clients can reach"
_CHECK_BINDING = "check what it listens on with flyq config check, on its machine"


def bootstrap(facts: Facts) -> Iterator[Finding]:
    """Check that a broker responds at each bootstrap address."""
    responded = [probe for probe in facts.bootstrap if probe.broker_id is not None]
    owners = {probe.address: probe.expected for probe in facts.advertised}
    for probe in facts.bootstrap:
        subject = f"bootstrap {probe.address}"
        if probe.broker_id is not None:
            observation = f"broker {probe.broker_id} of cluster {probe.cluster_id} responded in {probe.took_ms:g} ms"
            yield passed(codes.BOOTSTRAP_UNREACHABLE, subject, observation)
        elif probe.error_name == "NotUpgraded":
            # Something answered at this address, but did not upgrade the connection to the FlyQ protocol.
            advice = "use the client port (listen.port, 7171 by default) and a host name that the broker allows"
            yield Finding(codes.NOT_FLYQ, subject, probe.error, advice)
        elif probe.error_name == "AuthenticationFailed":
            yield Finding(codes.CERTIFICATE, subject, probe.error, "use a valid client certificate", ERROR)
        else:
            advice = _advice_for_cause(probe) or "start the broker, or check the address and firewall"
            if is_alive(facts.cluster, owner := owners.get(probe.address)):
                advice = f"broker {owner} is running: see the finding for its advertised address"
            severity = WARNING if responded else ERROR
            if probe.timed_out:
                yield unknown(codes.BOOTSTRAP_UNREACHABLE, subject, probe.error, advice, severity)
            else:
                yield Finding(codes.BOOTSTRAP_UNREACHABLE, subject, probe.error, advice, severity)


def advertised(facts: Facts) -> Iterator[Finding]:
    """Check that each broker is reachable from this machine at its advertised address."""
    is_remote = any(probe.broker_id is not None and not probe.loopback for probe in facts.bootstrap)
    for probe in facts.advertised:
        subject = f"broker {probe.expected} at {probe.address}"
        if probe.broker_id == probe.expected:
            yield passed(codes.ADVERTISED_UNREACHABLE, subject, f"reachable from here, in {probe.took_ms:g} ms")
            continue
        error = probe.error or f"this address belongs to broker {probe.broker_id}"
        alive = is_alive(facts.cluster, probe.expected)
        if is_down(facts.cluster, probe.expected) and probe.broker_id is None:
            advice = "start the broker; if its machine is lost, use flyq admin brokers replace"
        elif probe.loopback and is_remote:
            error, advice = f"{error}; it is a loopback address, which only the broker's machine can use", _ADVERTISE
        elif probe.broker_id is not None:
            advice = "two brokers advertise the same address: correct listen.advertise"
        elif not (advice := _advice_for_cause(probe)):
            check = _CHECK_BINDING if probe.cause is Cause.REFUSED else "check firewalls and routes"
            advice = f"{'' if alive else 'start the broker; if it is running, '}{check}, or {_ADVERTISE}"
        observation = unreachable_text(facts.cluster, probe.expected, error)
        if probe.timed_out and alive:
            yield unknown(codes.ADVERTISED_UNREACHABLE, subject, observation, advice)
        else:
            yield Finding(codes.ADVERTISED_UNREACHABLE, subject, observation, advice)


def bindings(facts: Facts) -> Iterator[Finding]:
    """Report the brokers' warnings about what they have bound, which a probe from their own machine cannot find."""
    severity = WARNING if len(facts.brokers) > 1 else INFO  # a single broker may be meant only for its own machine
    for broker_id, broker in sorted(facts.brokers.items()):
        for warning in broker.about.address_warnings if broker.about is not None else ():
            advice = "see docs/operations/listeners.md#address-checks"
            yield Finding(codes.ADVERTISED_UNREACHABLE, f"addresses of broker {broker_id}", warning, advice, severity)


def _advice_for_cause(probe: Probe) -> str:
    """Return the fix for a failure that starting the broker cannot repair, or "" for any other."""
    match probe.cause:
        case Cause.NAME_RESOLUTION:
            return f"correct the name {probe.host}, or add it to DNS or to this machine's hosts file"
        case Cause.CERTIFICATE_NAME:
            return (
                f"the broker's certificate lacks {probe.host}: use a name that it has, or run "
                f"flyq admin certificates renew DIR/ID/node.pem --dir DIR --name {probe.host}; copy it to the broker"
            )
        case Cause.CERTIFICATE_REJECTED:
            return "this machine rejects the broker's certificate: check its expiry, and the CA in client.authority"
        case Cause.CONNECTION_LIMIT:
            return f"{CONNECTION_ADVICE}; the broker's log names the largest holder"
        case Cause.CREDENTIALS_REFUSED:
            return "use a client certificate that the broker trusts"
    return ""
