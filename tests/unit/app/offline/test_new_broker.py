"""The files that `brokers add` and `brokers replace` write."""

from __future__ import annotations

import datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from flyq.app.config import BrokerConfig, load_config
from flyq.app.offline.new_broker import occupied_ports, plan_join, write_broker
from flyq.app.offline.new_cluster import make_plan, parse_broker_beside, write_cluster
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import FlyqError
from flyq.model.messages.cluster import BrokerDescription, DescribeClusterResponse, EndpointInfo
from flyq.security.tls.certificates import create_authority

FS, NOW = OsFileSystem(), datetime.datetime.now(datetime.UTC)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    write_cluster(FS, str(tmp_path), make_plan([f"{n}@127.0.0.{n}" for n in (1, 2, 3)], "c", kafka_ports=[9092]), NOW)
    return tmp_path


def join(root: Path, address: str, cluster_id: str = "c", unregistered=(), advertised="", **options) -> BrokerConfig:
    """Broker 3 has moved to 127.0.0.9 and is down."""
    ports = {"client": 7171, "peer": 7172, "raft": 7173, "kafka": 9092}
    brokers = [
        BrokerDescription(n, host, 7171, "r", n == 3, endpoints={k: EndpointInfo(host, p) for k, p in ports.items()})
        for n, host in enumerate(("127.0.0.1", "127.0.0.2", "127.0.0.9"), 1)
    ]
    for info in brokers if advertised else ():
        info.endpoints.update({name: EndpointInfo(advertised, info.broker_id) for name in ("client", "kafka")})
    cluster = DescribeClusterResponse(cluster_id, 1, 1, brokers, unregistered=list(unregistered))
    broker = parse_broker_beside(address, occupied_ports(FS, str(root), cluster, int(address.partition("@")[0])))
    files = plan_join(FS, str(root), cluster, broker, NOW, **options)
    write_broker(FS, files)
    return load_config(files.file.path, {}, {})[0]


def test_an_observer_gets_current_addresses_and_an_unused_kafka_port(root: Path) -> None:
    config = join(root, "4@127.0.0.1:8171:8172:8173")
    assert (config.cluster.observer, config.cluster.brokers[2]) == ("4@127.0.0.1:8172:8173", "3@127.0.0.9:7172:7173")
    assert (config.kafka.enabled, config.kafka.port, config.broker.first_user) == (True, 9093, "")
    assert Path(config.listen.key).stat().st_mode & 0o777 == 0o600


def ports_of(config: BrokerConfig) -> tuple[int, int, int, int]:
    return config.listen.port, config.peer.port, config.peer.raft_port, config.kafka.port


@pytest.mark.parametrize("advertised", ["", "mq.example.com"])
def test_omitted_ports_avoid_running_brokers_and_those_that_have_not_started(root: Path, advertised: str) -> None:
    assert ports_of(join(root, "4@127.0.0.1", advertised=advertised)) == (7271, 7272, 7273, 9093)
    assert ports_of(join(root, "5@127.0.0.1", advertised=advertised, unregistered=[4])) == (7371, 7372, 7373, 9094)


def test_the_ports_of_a_former_broker_are_free(root: Path) -> None:
    defaults = (7171, 7172, 7173, 9092)
    assert ports_of(join(root, "4@127.0.0.3")) == defaults  # broker 3 has moved
    assert ports_of(join(root, "5@127.0.0.3")) == defaults  # broker 4 was removed
    assert ports_of(join(root, "6@127.0.0.3:7171:7172:7173", unregistered=[5])) == defaults


def test_a_replacement_keeps_the_rack_and_must_rejoin(root: Path) -> None:
    (root / "3").rename(root / "3.lost")
    config = join(root, "3@127.0.0.9", replace=True)
    assert (config.broker.rack, config.cluster.observer, config.kafka.port) == ("r", "", 9092)
    assert not (root / "3/data/raft").exists()


def test_a_new_broker_trusts_the_same_identity_providers(root: Path) -> None:
    template = root / "1" / "flyq.toml"
    section = '[oauth.sso]\nissuer = "https://sso.test"\naudience = "flyq"\nprincipals = "sub=*"\nauthority = "sso.pem"'
    template.write_text(f"{template.read_text()}\n{section}")
    (root / "1/sso.pem").write_text("the provider's CA")
    original = load_config(str(template), {}, {})[0].oauth["sso"]
    assert join(root, "4@127.0.0.4").oauth == {"sso": replace(original, authority=f"{root}/4/sso.pem")}
    assert (root / "4/sso.pem").read_text() == "the provider's CA"


@pytest.mark.parametrize("absolute", [False, True])
def test_brokers_on_one_machine_keep_sharing_their_validators(root: Path, absolute: bool) -> None:
    (root / "rules").mkdir()
    (root / "rules/order.json").write_text("{}")
    template = root / "1/flyq.toml"
    template.write_text(f'{template.read_text()}\n[validation]\nfolder = "{root if absolute else ".."}/rules"')
    assert join(root, "4@127.0.0.4").validation.folder == f"{root}/rules"
    assert (root / "4/validation-folder/order.json").exists()


def test_an_absolute_path_stays_and_its_file_travels(root: Path) -> None:
    (path := root / "sso.pem").write_text("the provider's CA")
    template = root / "1/flyq.toml"
    section = '[oauth.sso]\nissuer = "https://sso.test"\naudience = "flyq"\nprincipals = "sub=*"'
    template.write_text(f'{template.read_text()}\n{section}\nauthority = "{path}"')
    assert join(root, "4@127.0.0.4").oauth["sso"].authority == str(path)
    assert (root / "4/oauth-sso-authority.pem").read_text() == path.read_text()


def test_refusals_write_nothing(root: Path) -> None:
    (root / "authority.pem").write_bytes(create_authority("c", NOW).certificate)
    before = set(root.rglob("*"))
    for address, options, reason in (
        ("4@127.0.0.1:7171:8172:8173", {}, "already used by broker 1"),
        ("4@127.0.0.4", {"cluster_id": "other"}, "does not belong"),
        ("4@127.0.0.4", {"rack": "\u00e9"}, "ASCII"),
        ("4@127.0.0.4", {}, "not the cluster's CA"),
        ("4@127.0.0.4", {"replace": True}, "no broker 4"),
        ("2@127.0.0.4", {"replace": True}, "is running"),
        ("3@127.0.0.4", {"replace": True}, "already exists"),
    ):
        with pytest.raises(FlyqError, match=reason):
            join(root, address, **options)
    assert set(root.rglob("*")) == before
