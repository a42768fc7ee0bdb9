"""The sections `cluster` and `peer`."""

from __future__ import annotations

from pathlib import Path

import pytest

from flyq.app.config import BrokerConfig, load_config
from flyq.app.config_cluster import Member, parse_member
from flyq.model.errors import ConfigError

THREE = ["1@127.0.0.1:7172:7173", "2@127.0.0.2:7172:7173", "3@[::1]:7172:7173"]


def load(tmp_path: Path, text: str) -> BrokerConfig:
    path = tmp_path / "flyq.toml"
    path.write_text(text)
    return load_config(str(path), {}, {})[0]


def cluster(brokers: list[str], **peer: object) -> str:
    fields = {"tls": False, **peer}
    lines = [
        f"{key} = {str(value).lower() if isinstance(value, bool) else repr(value)}" for key, value in fields.items()
    ]
    return f"[broker]\nid = 1\ncluster_id = 'blue'\n[cluster]\nbrokers = {brokers}\n[peer]\n" + "\n".join(lines) + "\n"


def test_members_are_read_from_a_list_and_from_text(tmp_path: Path) -> None:
    config = load(tmp_path, cluster(THREE))
    assert config.cluster.members() == {
        1: Member(1, "127.0.0.1", 7172, 7173),
        2: Member(2, "127.0.0.2", 7172, 7173),
        3: Member(3, "::1", 7172, 7173),
    }
    env = {"FLYQ_CLUSTER__BROKERS": ", ".join(THREE), "FLYQ_BROKER__CLUSTER_ID": "blue", "FLYQ_PEER__TLS": "false"}
    assert load_config(None, env, {})[0].cluster == config.cluster


def test_a_standalone_broker_needs_no_cluster_settings() -> None:
    config, _ = load_config(None, {"FLYQ_PEER__HOST": "10.0.0.1"}, {})
    assert config.cluster.members() == {}


@pytest.mark.parametrize("text", ["1", "1@h", "1@h:1", "x@h:1:2", "01@h:1:2", "1@h:0:2", "1@h:1:65536", "1@h:1:2:3",
                                  "99999999999@h:1:2", "4294967296@h:1:2", "1@::1:1:2", "1@h :1:2", ""])  # fmt: skip
def test_an_invalid_member_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_member(text)


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        (cluster(THREE[:2]), "a cluster must have 1, 3 or 5 brokers, but cluster.brokers names 2"),
        (cluster([*THREE[1:], "4@h:1:2"]), "but not this broker: broker.id is 1"),
        (cluster([*THREE[:2], THREE[0]]), "names broker 1 twice"),
        (cluster([*THREE[:2], "3@127.0.0.1:7172:9"]), "both the peer port of broker 1 and the peer port of broker 3"),
        (cluster([*THREE[:2], "3@127.0.0.1:7173:9"]), "both the Raft port of broker 1 and the peer port of broker 3"),
        (cluster(THREE).replace("'blue'", "''"), "broker.cluster_id must be set"),
        (cluster(THREE).replace("'blue'", "'a/b'"), "broker.cluster_id 'a/b' cannot be used"),
        (cluster(THREE, tls=True, key="k"), "peer.authority, peer.certificate must be set"),
        (cluster(THREE, host="10.0.0.1"), "peer.tls is false and peer.host is 10.0.0.1"),
        (cluster(THREE, port=7173), "they must be different and nonzero"),
        (cluster(THREE, raft_port=0), "they must be different and nonzero"),
        ("[cluster]\nbrokers = 3\n", "cluster.brokers: must be a list of brokers"),
        ("[cluster]\nbrokers = [3]\n", "cluster.brokers: must be a list of brokers"),
        ("[cluster]\nbrokers = ['1@h']\n", "use id@host:peer_port:raft_port"),
    ],
)
def test_an_invalid_cluster_is_refused(tmp_path: Path, text: str, expected_message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, text)
    assert expected_message in caught.value.message


def test_plaintext_beyond_loopback_must_be_enabled_explicitly(tmp_path: Path) -> None:
    assert load(tmp_path, cluster(THREE, host="10.0.0.1", insecure=True)).peer.insecure
    assert load(tmp_path, cluster(THREE, tls=True, authority="a", certificate="c", key="/k")).peer.tls


def test_paths_in_a_file_are_relative_to_it(tmp_path: Path) -> None:
    text = cluster(THREE, tls=True, authority="a.pem", certificate="c.pem", key="/k").replace(
        "id = 1", "id = 1\ndata_dir = 'data'"
    )
    config = load(tmp_path, text)
    assert config.peer.authority == str(tmp_path / "a.pem")
    assert config.peer.key == "/k"
    assert config.broker.data_dir == str(tmp_path / "data")
    assert load_config(None, {"FLYQ_BROKER__DATA_DIR": "data"}, {})[0].broker.data_dir == "data"
