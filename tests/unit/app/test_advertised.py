"""Which mismatches between a port's advertised host, its bound addresses and its certificate cause a warning."""

from __future__ import annotations

import pytest

from flyq.app.advertised import (
    advertisements,
    binding_warning,
    certificate_warnings,
    default_advertised_host,
    missing_advertisement_warning,
)
from flyq.app.config import BrokerConfig, load_config

DEBIAN = ["127.0.1.1"]
TLS = {"listen.certificate": "node.pem", "listen.key": "node.key"}


def config(settings: dict[str, object]) -> BrokerConfig:
    return load_config(None, {}, {"listen.insecure": True, "kafka.enabled": True, **settings})[0]


def member(host: str) -> dict[str, object]:
    plaintext = {"peer.tls": False, "peer.insecure": True}
    return {"broker.cluster_id": "c", "cluster.brokers": f"1@{host}:7172:7173", **plaintext}


def test_every_port_reports_a_name_that_binds_only_loopback() -> None:
    additional = {"listeners.out.port": 7181, "listeners.out.kafka_port": 9094, "listeners.out.insecure": True}
    ports = advertisements(config({"listen.host": "b1", "peer.host": "b1", **member("b1"), **additional}))
    warnings = {endpoint: binding_warning(port, DEBIAN) for endpoint, port in ports.items()}
    assert all("only to the loopback address 127.0.1.1" in text and "/etc/hosts" in text for text in warnings.values())
    assert {endpoint: text.partition(", or set ")[2].partition(";")[0] for endpoint, text in warnings.items()} == {
        "client": 'listen.host = "0.0.0.0" and listen.advertise = "b1"',
        "kafka": 'listen.host = "0.0.0.0" and listen.advertise = "b1"',
        "client-out": 'listeners.out.host = "0.0.0.0" and listeners.out.advertise = "b1"',
        "kafka-out": 'listeners.out.host = "0.0.0.0" and listeners.out.advertise = "b1"',
        "peer": 'peer.host = "0.0.0.0"',
    }
    assert len(set(warnings.values())) == 3


@pytest.mark.parametrize(
    ("host", "advertise", "bound", "expected"),
    [
        ("b1", "", DEBIAN, "resolves only to the loopback address"),
        ("b1", "", ["127.0.0.1", "::1"], "127.0.0.1 and ::1"),
        ("b1", "public:443", DEBIAN, 'or set listen.host = "0.0.0.0"; then'),
        ("127.0.0.1", "b1", ["127.0.0.1"], "listen.advertise names b1, but listen.host binds only 127.0.0.1, a loop"),
        ("localhost", "10.0.0.1:7171", ["127.0.0.1"], "other machines cannot connect"),
        ("0.0.0.0", "[fd00::1]", ["0.0.0.0"], "does not accept IPv6"),
        ("::", "10.0.0.1", ["::"], "does not accept IPv4"),
        ("b1", "", ["10.0.0.1"], ""),
        ("b1", "", ["10.0.0.1", *DEBIAN], ""),
        ("127.0.0.1", "", ["127.0.0.1"], ""),
        ("127.0.0.2", "localhost", ["127.0.0.2"], ""),
        ("b1.localhost", "", ["127.0.0.1", "::1"], ""),
        ("127.0.0.1", "b1:8443", ["127.0.0.1"], ""),  # behind nginx
        ("0.0.0.0", "b1", ["0.0.0.0"], ""),
        ("172.17.0.2", "localhost", ["172.17.0.2"], ""),  # a container's published port
        ("10.0.0.1", "203.0.113.1", ["10.0.0.1"], ""),  # address translation
        ("", "[fd00::1]", ["0.0.0.0", "::"], ""),
    ],
)
def test_bound_addresses(host: str, advertise: str, bound: list[str], expected: str) -> None:
    port = advertisements(config({"listen.host": host, "listen.advertise": advertise}))["client"]
    warning = binding_warning(port, bound)
    assert expected in warning if expected else not warning
    assert not port.name_to_resolve


def test_a_warning_names_the_setting_that_advertises_the_host() -> None:
    additional = {"listeners.out.kafka_port": 9094, "listeners.out.kafka_advertise": "b1"}
    ports = advertisements(config({"kafka.advertise": "b1", **member("b1"), **additional}))
    assert {name: binding_warning(port, ["127.0.0.1"]).partition(" names ")[0] for name, port in ports.items()} == {
        "client": "",
        "kafka": "kafka.advertise",
        "kafka-out": "listeners.out.kafka_advertise",
        "peer": "cluster.brokers",
    }


def test_a_port_on_a_network_address_advertises_a_name_that_is_loopback_here() -> None:
    port = advertisements(config({"listen.host": "10.0.0.1", "listen.advertise": "b1"}))["client"]
    assert port.name_to_resolve == "b1"
    assert "resolves that name to 127.0.1.1" in binding_warning(port, ["10.0.0.1"], DEBIAN)
    assert [binding_warning(port, ["10.0.0.1"], found) for found in ([], ["10.0.0.1"], ["203.0.113.1"])] == [""] * 3


def test_a_member_that_binds_all_addresses_needs_an_advertised_host() -> None:
    def warning(settings: dict[str, object]) -> str:
        return missing_advertisement_warning(advertisements(config({"listen.host": "0.0.0.0", **settings})))

    assert "this broker is at 127.0.0.1. Set listen.advertise" in warning(member("b1"))
    assert warning({}) == warning(member("localhost")) == warning({**member("b1"), "listen.advertise": "b1"}) == ""


def test_the_default_advertised_host_has_the_bound_address_family() -> None:
    hosts = [default_advertised_host(host) for host in ("", "0.0.0.0", "::", "b1")]
    assert hosts == ["127.0.0.1", "127.0.0.1", "::1", "b1"]


@pytest.mark.parametrize(
    ("settings", "missing"),
    [
        ({"listen.advertise": "b2"}, ["b2"]),
        ({"listen.advertise": "B1.", "kafka.advertise": "kafka:1"}, ["kafka"]),
        ({"listen.advertise": "a.example.com", "kafka.advertise": "a.b.example.com"}, ["a.b.example.com"]),
        ({"listen.advertise": "[fd00:0::1]"}, []),
        ({"listen.host": "0.0.0.0"}, []),
        ({"listen.host": "b2"}, ["b2"]),
        ({"listen.host": "b2", "kafka.enabled": False}, []),
        ({"listen.host": "b2", "kafka.enabled": False, **member("b3")}, ["b2"]),
        ({"listen.host": "b1", "listeners.out.port": 1, "listeners.out.advertise": "b2"}, ["b2"]),
        ({"listen.host": "b1", "listeners.out.port": 1, "listeners.out.host": "::1", "listeners.out.tls": False}, []),
    ],
)
def test_certificate_names(settings: dict[str, object], missing: list[str]) -> None:
    broker, names = config(TLS | settings), frozenset({"b1", "*.example.com", "fd00::1"})
    warnings = certificate_warnings(advertisements(broker).values(), broker.default_tls_files(), names)
    assert [warning.partition("--name ")[2].rstrip("`") for warning in warnings] == missing
