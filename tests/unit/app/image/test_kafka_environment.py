"""The translation of Kafka's variables, and the choice between them and a configuration file."""

from __future__ import annotations

import operator
from pathlib import Path

import pytest

from flyq.app.config import BrokerConfig, load_config
from flyq.app.image import container, data_directory
from flyq.app.image.container import container_startup
from flyq.app.image.kafka_environment import translate
from flyq.kafka.config_names import BROKER, KAFKA_NAMES
from flyq.model.errors import ConfigError
from flyq.model.inputs.addresses import parse_address
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.model.messages.core import NewTopic
from flyq.model.settings.config_key import Kind
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, TopicConfig, broker_defaults, field_name
from tests.kafka_compat.environments import ENVIRONMENTS, HOST_NAME, assignments

LISTENER = {"KAFKA_ADVERTISED_LISTENERS": "PLAINTEXT://kafka:9092"}
INT_MAX, LONG_MAX = 2**31 - 1, 2**63 - 1


def translated(env: dict[str, str]):
    return translate(env, lambda: HOST_NAME)


def configured(env: dict[str, str]) -> BrokerConfig:
    return load_config(None, env, {}, translated(env).settings)[0]


def addresses(config: BrokerConfig) -> dict[int, str]:
    ports = [(config.kafka.port, *parse_address(config.kafka.advertise))] if config.kafka.enabled else []
    ports += [listener.kafka for listener in config.additional_listeners()]
    return {port: f"{host}:{advertised}" for port, host, advertised in ports}


@pytest.mark.parametrize("name", ENVIRONMENTS)
def test_every_port_advertises_what_kafka_does(name: str) -> None:
    case = ENVIRONMENTS[name]
    config = configured(case.variables)
    assert (config.broker.id, addresses(config)) == (case.node_id, case.addresses)
    named = {29092: "kafka"} if "//kafka:29092" in case.variables.get("KAFKA_LISTENERS", "") else {}
    assert config.listen.host == ""
    assert {one.kafka.port: one.host for one in config.additional_listeners() if one.host} == named
    assert set(config.listen.names) == {address.rpartition(":")[0] for address in case.addresses.values()}
    assert translated(case.variables).warnings == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("KAFKA_LISTENERS=PLAINTEXT://0.0.0.0:9092", {9092: f"{HOST_NAME}:9092"}),
        ("KAFKA_LISTENERS=PLAINTEXT://[::]:9092", {9092: f"{HOST_NAME}:9092"}),
        ("KAFKA_LISTENERS=PLAINTEXT://kafka:9095", {9095: "kafka:9095"}),
        ('KAFKA_ADVERTISED_LISTENERS="PLAINTEXT://kafka:9092,"', {9092: "kafka:9092"}),
        ("KAFKA_ADVERTISED_HOST_NAME=kafka\nKAFKA_PORT=tcp://10.0.0.1:9092", {9092: "kafka:9092"}),
        ("KAFKA_ADVERTISED_HOST_NAME=kafka\nKAFKA_PORT=9095", {9095: "kafka:9095"}),
        ("KAFKA_ADVERTISED_HOST_NAME=kafka\nKAFKA_LISTENERS=PLAINTEXT://:9095", {9095: "kafka:9092"}),
        (
            "KAFKA_LISTENERS=tcp://:9092\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=tcp:PLAINTEXT",
            {9092: f"{HOST_NAME}:9092"},
        ),
        (
            "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1,B-1://b:2,B_1://c:3\n"
            "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=B-1:PLAINTEXT,B_1:PLAINTEXT",
            {1: "a:1", 2: "b:2", 3: "c:3"},
        ),
    ],
)
def test_other_ways_to_declare_listeners(text: str, expected: dict[int, str]) -> None:
    assert addresses(configured(assignments(text))) == expected


@pytest.mark.parametrize(
    ("text", "ports"),
    [
        ("KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://a:19092", {9092, 19092}),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:19092\nALLOW_PLAINTEXT_LISTENER=yes", {9092, 19092}),
        ("KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://a:19092\nFLYQ_KAFKA__PORT=9092", {9092, 19092}),
        ("KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://a:19092\nKAFKA_CFG_LISTENERS=PLAINTEXT://:1", {1}),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:19092", {19092}),
    ],
)
def test_bitnamis_default_port_is_open_as_well(text: str, ports: set[int]) -> None:
    assert addresses(configured(assignments(text))) == dict.fromkeys(ports, "a:19092")


def test_bitnamis_default_port_never_displaces_a_listener() -> None:
    protocols = {"KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP": ",".join(f"{name}:PLAINTEXT" for name in "ABCD")}
    taken = protocols | {"KAFKA_CFG_ADVERTISED_LISTENERS": "PLAINTEXT://a:1,B://b:9092"}
    assert addresses(configured(taken)) == {1: "a:1", 9092: "b:9092"}
    full = protocols | {"KAFKA_CFG_ADVERTISED_LISTENERS": "PLAINTEXT://a:1,A://a:2,B://a:3,C://a:4,D://a:5"}
    assert set(addresses(configured(full))) == {1, 2, 3, 4, 5}
    assert "port 9092 stays closed" in translated(full).warnings[0]


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("KAFKA_LISTENERS=A://127.0.0.1:1", {7171: "127.0.0.1", 1: "127.0.0.1"}),
        ("KAFKA_LISTENERS=A://LocalHost:1,CONTROLLER://:2", {7171: "127.0.0.1", 1: "127.0.0.1"}),
        ("KAFKA_LISTENERS=A://127.1:1,B://[::ffff:127.0.0.2]:2", {7171: "127.0.0.1", 1: "127.0.0.1", 2: "127.0.0.2"}),
        ("KAFKA_LISTENERS=A://[::1]:1,B://ip6-localhost:2", {7171: "127.0.0.1", 1: "::1", 2: "::1"}),
        ("KAFKA_LISTENERS=A://localhost:1,B://kafka:2", {7171: "127.0.0.1", 1: "127.0.0.1", 2: "kafka"}),
        ("KAFKA_LISTENERS=A://192.0.2.1:1,B://0.0.0.0:2", {7171: "", 1: "192.0.2.1", 2: ""}),
        ("KAFKA_LISTENERS=A://[2001:db8::1]:1,B://[::]:2", {7171: "", 1: "2001:db8::1", 2: ""}),
        ("KAFKA_LISTENERS=A://192.0.2.1:1\nKAFKA_ADVERTISED_LISTENERS=B://a:1", {7171: "127.0.0.1", 1: "192.0.2.1"}),
        ("KAFKA_LISTENERS=A://kafka:1\nFLYQ_LISTEN__HOST=127.0.0.2", {7171: "127.0.0.2", 1: "127.0.0.2"}),
        ("KAFKA_LISTENERS=A://localhost.test:1,CONTROLLER://localhost:2", {7171: "127.0.0.1", 1: "localhost.test"}),
        ("KAFKA_LISTENERS=A://localhost:1\nKAFKA_ADVERTISED_LISTENERS=B://a:1", {7171: "127.0.0.1", 1: "127.0.0.1"}),
        ("KAFKA_HOST_NAME=127.0.0.1\nKAFKA_ADVERTISED_HOST_NAME=a", {7171: "127.0.0.1", 9092: "127.0.0.1"}),
        ("KAFKA_ADVERTISED_LISTENERS=A://localhost:1", {7171: "", 1: ""}),
        ("KAFKA_LISTENERS=A://localhost:1,B://localhost:2\nFLYQ_LISTEN__HOST=", {7171: "", 1: "", 2: ""}),
    ],
)
def test_an_address_is_never_widened(text: str, hosts: dict[int, str]) -> None:
    config = configured(assignments(text) | {"KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "A:PLAINTEXT,B:PLAINTEXT"})
    ports = [config.listen.port, *[config.kafka.port] * config.kafka.enabled]
    additional = {listener.kafka.port: listener.host for listener in config.additional_listeners()}
    assert dict.fromkeys(ports, config.listen.host) | additional == hosts


@pytest.mark.parametrize("name", ["KAFKA_DELETE_TOPIC_ENABLE", "KAFKA_CFG_LOG_CLEANER_ENABLE"])
def test_a_protection_that_flyq_lacks_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: FlyQ cannot turn this off"):
        translated(LISTENER | {name: "false"})


@pytest.mark.parametrize(
    "text",
    [
        "FLYQ_LISTEN__ADVERTISE=localhost:7171",
        "KAFKA_PORT=9092\nKAFKA_HOST_NAME=kafka\nKAFKA_BOOTSTRAP_SERVERS=kafka:9092",
        "KAFKA_PORT=tcp://10.0.0.1:9092\nKAFKA_SERVICE_HOST=10.0.0.1",
        "KAFKA_CREATE_TOPICS=orders:1:1\nKAFKA_ADVERTISED_LISTENERS=",
        "ALLOW_PLAINTEXT_LISTENER=no\nKAFKA_CLIENT_USERS=app",
    ],
)
def test_without_a_declared_listener_there_is_no_broker(text: str) -> None:
    assert translated(assignments(text)) is None


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1,SSL://a:2", "listener SSL uses SSL.*security.md"),
        ("KAFKA_CFG_LISTENERS=PLAINTEXT://:9092,sasl_ssl://:9093", "uses SASL_SSL"),
        ("KAFKA_LISTENERS=A://:1\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=a: sasl_plaintext", "uses SASL_PLAINTEXT"),
        ("KAFKA_LISTENERS=A://:1\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=A:SSL,A:PLAINTEXT", "uses SSL"),
        ("KAFKA_LISTENERS=CONTROLLER://:1\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:SSL", "uses SSL"),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:SSL", "uses SSL"),
        ("KAFKA_ADVERTISED_LISTENERS=SECURE://a:1", "SECURE has no security protocol"),
        ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:TLS", "not NAME:PROTOCOL"),
        ("KAFKA_CFG_AUTHORIZER_CLASS_NAME=org.apache.kafka.metadata.authorizer.StandardAuthorizer", "ACLs"),
        ("KAFKA_SECURITY_INTER_BROKER_PROTOCOL=SSL", "use SSL"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS=1@a:1, 2@b:1", "2 voters.*deploy.md"),
        ("KAFKA_CFG_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS=a:1,b:1,c:1", "3 voters"),
        ("KAFKA_PROCESS_ROLES=broker", "needs other nodes"),
        ("KAFKA_PROCESS_ROLES=controller", "needs other nodes"),
        ("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR=3", "several brokers"),
        ("KAFKA_DEFAULT_REPLICATION_FACTOR=2", "several brokers"),
        ("KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR=3", "several brokers"),
        ("KAFKA_BROKER_ID=2\nKAFKA_ZOOKEEPER_CONNECT=zookeeper:2181", "only broker, remove KAFKA_ZOOKEEPER_CONNECT"),
        (
            "KAFKA_NODE_ID=2\nKAFKA_PROCESS_ROLES=broker,controller\nKAFKA_CONTROLLER_QUORUM_BOOTSTRAP_SERVERS=a:1",
            "several brokers",
        ),
        ("KAFKA_CFG_CONTROLLER_QUORUM_VOTERS=0@a:1\nKAFKA_CFG_NODE_ID=1", "not this node"),
        ("KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP_FILE=/run/map", "set KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP in"),
        ("KAFKA_CFG_LISTENERS_FILE=/run/listeners", "does not read values from files"),
        ("KAFKA_CFG_CONTROLLER_QUORUM_VOTERS_FILE=/run/voters", "does not read values from files"),
        ("KAFKA_LOG_RETENTION_HOURS_FILE=/run/hours", "does not read values from files"),
        ("KAFKA_LOG_RETENTION_HOURS=0", "write -1"),
        ("KAFKA_MESSAGE_MAX_BYTES=1023", "must be from 1024"),
        ("KAFKA_NUM_PARTITIONS=10001", "must be from 1 to 10000"),
        ("KAFKA_TRANSACTION_MAX_TIMEOUT_MS=0", "must be from 1"),
        ("FLYQ_CLUSTER__BROKERS=1@a:1:2", "cluster member"),
        ("FLYQ_PEER__HOST=0.0.0.0", "cluster member"),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://0.0.0.0:9092", "cannot connect to 0.0.0.0"),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://[::]:9092", "cannot connect"),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://_{HOSTNAME_COMMAND}:9092", "does not run commands"),
        ("KAFKA_ADVERTISED_LISTENERS=kafka:9092", "not NAME://host:port"),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://kafka:70000", "not NAME://host:port"),
        ("KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1,PLAINTEXT://b:2", "appears twice"),
        ("KAFKA_ADVERTISED_LISTENERS=CONTROLLER://a:1", "only controller listeners"),
        (
            "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://a:1,B://b:1\nKAFKA_LISTENER_SECURITY_PROTOCOL_MAP=B:PLAINTEXT",
            "both use port 1",
        ),
        (
            f"KAFKA_ADVERTISED_LISTENERS={','.join(f'L{n}://a:{n}' for n in range(1, 7))}\n"
            f"KAFKA_LISTENER_SECURITY_PROTOCOL_MAP={','.join(f'L{n}:PLAINTEXT' for n in range(1, 7))}",
            "the limit is 5",
        ),
        ("KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://other:9092", "differ"),
        ("KAFKA_NUM_PARTITIONS=many", "whole number"),
        ("KAFKA_LOG_RETENTION_HOURS=1.5", "whole number"),
        ("KAFKA_CREATE_TOPICS=good:1:1,orders:many", "'orders:many': write name:partitions"),
        ("KAFKA_CREATE_TOPICS=orders:1:1:delete,compact", "'compact': write name:partitions"),
        ("KAFKA_CREATE_TOPICS=orders:0:1", "1 to 10000 partitions"),
        ("KAFKA_CREATE_TOPICS=orders:1:3", "1 replica, not 3"),
        ("KAFKA_CREATE_TOPICS=orders:1:1:squash", "cleanup.policy"),
        ("KAFKA_CREATE_TOPICS=or/ders:1:1", "contains '/'"),
        ("KAFKA_CREATE_TOPICS=__consumer_offsets:1:1", "internal"),
        ("KAFKA_CREATE_TOPICS=orders:1:1,orders:2:1", "appears twice"),
        (f"KAFKA_CREATE_TOPICS={','.join(f't{n}:10000:1' for n in range(11))}", "topic t10 .* limit is 100000"),
    ],
)
def test_a_refusal_names_the_variable_and_the_cause(text: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause) as refusal:
        configured(LISTENER | assignments(text))
    assert text.partition("=")[0] in refusal.value.message


@pytest.mark.parametrize(
    ("text", "field", "value"),
    [
        ("KAFKA_LOG_RETENTION_HOURS=2", "retention_ms", 7_200_000),
        ("KAFKA_LOG_RETENTION_HOURS=2\nKAFKA_CFG_LOG_RETENTION_MINUTES=2", "retention_ms", 120_000),
        ("KAFKA_LOG_RETENTION_HOURS=2\nKAFKA_LOG_RETENTION_MS=2", "retention_ms", 2),
        ("KAFKA_LOG_RETENTION_HOURS=-1", "retention_ms", -1),
        ("KAFKA_LOG_RETENTION_MS=9223372036854775807", "retention_ms", -1),
        ("KAFKA_LOG_RETENTION_HOURS=2\nFLYQ_LOG__RETENTION_MS=3s", "retention_ms", 3000),
        ("KAFKA_LOG_RETENTION_BYTES=1000000", "retention_bytes", 1_000_000),
        ("KAFKA_LOG_ROLL_HOURS=1", "segment_ms", 3_600_000),
        ("KAFKA_CFG_LOG_CLEANUP_POLICY=delete, compact", "cleanup_policy", "compact,delete"),
        ("KAFKA_LOG_MESSAGE_TIMESTAMP_TYPE=LogAppendTime", "message_timestamp_type", "LogAppendTime"),
        ("KAFKA_MESSAGE_MAX_BYTES=200000000", "max_message_bytes", MAX_BATCH_BYTES),
    ],
)
def test_topic_defaults(text: str, field: str, value: object) -> None:
    config = configured(LISTENER | assignments(text))
    assert getattr(config.log, field) == value
    assert config.explicit_log_keys == {field.replace("_", ".")}


@pytest.mark.parametrize(
    ("text", "key", "value", "warning"),
    [
        (f"KAFKA_TRANSACTION_MAX_TIMEOUT_MS={INT_MAX}", "limits.max_transaction_timeout_ms", 604_800_000, "is lowered"),
        (f"KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS={INT_MAX}", "kafka.min_session_timeout_ms", 1_800_000, "is lowered"),
        (f"KAFKA_OFFSETS_RETENTION_MINUTES={INT_MAX}", "limits.offsets_retention_ms", INT_MAX * 60_000, ""),
        ("KAFKA_OFFSETS_RETENTION_MINUTES=1", "limits.offsets_retention_ms", 604_800_000, "can only raise"),
        ("KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS=0", "kafka.min_session_timeout_ms", 1, "is raised"),
        (f"KAFKA_LOG_RETENTION_HOURS={INT_MAX}", "log.retention_ms", INT_MAX * 3_600_000, ""),
        (f"KAFKA_LOG_RETENTION_MINUTES=-{INT_MAX}", "log.retention_ms", -1, ""),
        (f"KAFKA_LOG_RETENTION_MS={LONG_MAX - 1}", "log.retention_ms", -1, "is beyond"),
        (f"KAFKA_LOG_RETENTION_BYTES={LONG_MAX - 1}", "log.retention_bytes", -1, "is beyond"),
        ("KAFKA_LOG_RETENTION_BYTES=-2", "log.retention_bytes", -1, ""),
        (f"KAFKA_LOG_ROLL_HOURS={INT_MAX}", "log.segment_ms", 10**15, "is lowered"),
        (f"KAFKA_LOG_SEGMENT_BYTES={INT_MAX}", "log.segment_bytes", 2**30, "is lowered"),
        (f"KAFKA_MESSAGE_MAX_BYTES={LONG_MAX}", "log.max_message_bytes", MAX_BATCH_BYTES, "is lowered"),
        ("KAFKA_LOG_INDEX_INTERVAL_BYTES=0", "log.index_interval_bytes", 64, "is raised"),
        ("KAFKA_LOG_FLUSH_INTERVAL_MS=0", "log.flush_ms", 1, "is raised"),
        (f"KAFKA_LOG_FLUSH_INTERVAL_MESSAGES={LONG_MAX}", "log.flush_messages", 10**12, ""),
        ("KAFKA_LOG_CLEANUP_POLICY=", "log.retention_strategy", "none", "is empty"),
        ('KAFKA_CFG_LOG_CLEANUP_POLICY=""', "log.retention_strategy", "none", "is empty"),
        (
            "KAFKA_LOG_CLEANUP_POLICY=\nKAFKA_CFG_LOG_CLEANUP_POLICY=delete",
            "log.retention_strategy",
            "time-and-size",
            "",
        ),
    ],
)
def test_the_ends_of_kafkas_ranges(text: str, key: str, value: object, warning: str) -> None:
    env = LISTENER | assignments(text)
    assert operator.attrgetter(key)(configured(env)) == value
    expected = f"{text.partition('=')[0]} {warning}"
    assert [found.startswith(expected) for found in translated(env).warnings] == [True] * bool(warning)


def test_every_numeric_topic_default_takes_kafkas_largest_values() -> None:
    for key, name in broker_defaults(KAFKA_NAMES[BROKER]).items():
        kind = TOPIC_CONFIG_KEYS[key].kind
        if kind in (Kind.INT_SIZE, Kind.LONG_SIZE, Kind.LONG, Kind.DURATION):
            for number in (INT_MAX,) if kind is Kind.INT_SIZE else (LONG_MAX - 1, LONG_MAX):
                log = configured(LISTENER | {f"KAFKA_{field_name(name).upper()}": str(number)}).log
                value, default = getattr(log, field_name(key)), getattr(TopicConfig(), field_name(key))
                assert value == -1 or value >= min(number, default)
                assert log.flush_policy == "group"


def test_each_setting_has_its_variable_as_the_origin() -> None:
    env = LISTENER | {"KAFKA_CFG_NUM_PARTITIONS": "3", "KAFKA_AUTO_CREATE_TOPICS_ENABLE": "False"}
    config, origins = load_config(None, env, {}, translated(env).settings)
    assert (config.kafka.num_partitions, config.kafka.auto_create_topics) == (3, False)
    assert origins["kafka.num_partitions"] == "environment KAFKA_CFG_NUM_PARTITIONS"
    assert origins["kafka.advertise"] == "environment KAFKA_ADVERTISED_LISTENERS"


def test_a_certificate_in_flyq_variables_covers_every_listener() -> None:
    tls = {"FLYQ_LISTEN__CERTIFICATE": "node.pem", "FLYQ_LISTEN__KEY": "node.key"}
    [listener] = configured(ENVIRONMENTS["confluent-kraft"].variables | tls).additional_listeners()
    assert listener.tls is not None


def test_warnings_name_what_has_no_effect_but_show_no_value() -> None:
    text = """
        KAFKA_LISTENERS=PLAINTEXT://:9092,PEERS://:9091
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PEERS:PLAINTEXT
        KAFKA_PROCESS_ROLES=broker,controller
        KAFKA_DEFAULT_REPLICATION_FACTOR=3
        KAFKA_MESSAGE_MAX_BYTES=200000000
        KAFKA_NUM_IO_THREADS=2
        KAFKA_SSL_KEY_PASSWORD=secret
        KAFKA_DELETE_TOPIC_ENABLE=true
        KAFKA_LOG_CLEANER_ENABLE=true
        KAFKA_HEAP_OPTS=-Xmx1G
        KAFKA_UI_SERVICE_PORT_HTTP=8080
    """
    replicas, listener, size, ignored = translated(LISTENER | assignments(text)).warnings
    assert "KAFKA_DEFAULT_REPLICATION_FACTOR" in replicas
    assert "PEERS" in listener and "9091" in listener
    assert "KAFKA_MESSAGE_MAX_BYTES is lowered" in size
    assert ": KAFKA_NUM_IO_THREADS, KAFKA_SSL_KEY_PASSWORD;" in ignored


def test_a_single_broker_may_have_any_id_without_zookeeper() -> None:
    assert configured(LISTENER | {"KAFKA_BROKER_ID": "1001"}).broker.id == 1001


@pytest.mark.parametrize(
    ("topics", "separator", "policy"),
    [
        ("a:3:1,b:1:1:compact", "", "compact"),
        ("a:3, b:1:1:compact,\n a:3:1,", "", "compact"),
        ("a:3:1;b:1:1:delete,compact", ";", "compact,delete"),
        ("a:3:1\nb:1:1:compact,delete\n", r"$'\n'", "compact,delete"),
        ("a:3:1 b:1:1:compact,delete", " ", "compact,delete"),
    ],
)
def test_topics(topics: str, separator: str, policy: str) -> None:
    found = translated(LISTENER | {"KAFKA_CREATE_TOPICS": topics, "KAFKA_CREATE_TOPICS_SEPARATOR": separator})
    assert found.topics == [NewTopic("a", 3, 1), NewTopic("b", 1, 1, {"cleanup.policy": policy})]
    assert found.warnings == []


def test_a_topic_without_partitions_is_left_out_as_in_wurstmeisters_image() -> None:
    found = translated(LISTENER | {"KAFKA_CREATE_TOPICS": "a,b:2:1"})
    assert found.topics == [NewTopic("b", 2, 1)]
    assert found.warnings == ["KAFKA_CREATE_TOPICS: 'a' is not created; write name:partitions:replicas"]


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(data_directory, "VOLUME", str(tmp_path))
    monkeypatch.setattr("flyq.host.machine.is_mount", lambda _: False)
    return tmp_path


def test_a_file_takes_precedence_over_the_variables(volume: Path) -> None:
    (file := volume / "flyq.toml").touch()
    (other := volume / "other.toml").write_text("[listen]\nport = 1\n")
    assert container_startup(None, {"FLYQ_CONFIG": str(other)}) == container.Startup(str(file))
    startup = container_startup(None, LISTENER | {"KAFKA_AUTHORIZER_CLASS_NAME": "x", "KAFKA_CREATE_TOPICS": "a:1:1"})
    assert (startup.file, startup.settings, startup.topics) == (str(file), (), ())
    assert container_startup("given.toml", {}).file == "given.toml"
    file.unlink()
    assert container_startup(None, LISTENER | {"FLYQ_CONFIG": str(other)}).file == str(other)
    with pytest.raises(ConfigError, match="cannot be read"):
        container_startup(None, LISTENER | {"FLYQ_CONFIG": str(file)})


def test_a_file_beside_variables_that_would_replace_it_is_refused(volume: Path) -> None:
    (file := volume / "flyq.toml").write_text("[listen]\nport = 1\n")
    with pytest.raises(ConfigError, match="remove KAFKA_ADVERTISED_LISTENERS, or set FLYQ_CONFIG"):
        container_startup(None, LISTENER)
    assert container_startup(None, LISTENER | {"FLYQ_CONFIG": str(file)}).file == str(file)
    assert container_startup(str(file), LISTENER).file == str(file)


def test_a_mounted_server_properties_is_refused(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "/etc/kafka/kafka.properties" in container.KAFKA_CONFIG_FILES
    monkeypatch.setattr(container, "KAFKA_CONFIG_FILES", [str(volume / "server.properties")])
    (volume / "server.properties").write_text("listeners=SASL_SSL://:9092\n")
    with pytest.raises(ConfigError, match=r"does not read .*server\.properties"):
        container_startup(None, {"ALLOW_PLAINTEXT_LISTENER": "yes"})


def test_a_member_that_lost_its_volume_does_not_start(volume: Path) -> None:
    (client := volume / "client.toml").write_text("[client]\nuser = 'admin'\n")
    env = {"FLYQ_KAFKA__ENABLED": "true", "FLYQ_LISTEN__INSECURE": "true", "FLYQ_CONFIG": str(client)}
    with pytest.raises(ConfigError, match=r"no .*flyq\.toml.*KAFKA_ADVERTISED_LISTENERS"):
        container_startup(None, env)


def test_a_member_that_lost_its_file_does_not_start_elsewhere(volume: Path) -> None:
    (volume / "data/raft").mkdir(parents=True)
    (volume / "data/raft/term").touch()
    with pytest.raises(ConfigError, match="member of a cluster"):
        container_startup(None, LISTENER | {"KAFKA_LOG_DIRS": str(volume / "empty")})


@pytest.mark.parametrize("selector", ["org.apache.kafka.common.replica.RackAwareReplicaSelector", "com.example.Other"])
def test_only_the_rack_aware_selector_enables_follower_reads(selector: str) -> None:
    env, is_known = LISTENER | {"KAFKA_REPLICA_SELECTOR_CLASS": selector}, "apache" in selector
    assert configured(env).broker.follower_reads == is_known
    assert any("SELECTOR" in warning for warning in translated(env).warnings) != is_known
