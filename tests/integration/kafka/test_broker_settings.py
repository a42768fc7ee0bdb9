"""The listener's settings, and how DescribeConfigs reports them."""

from msgspec.structs import replace

from flyq.app.config import KafkaSection
from flyq.kafka.config_names import BROKER
from flyq.kafka.errors import Code
from flyq.kafka.tables.configs import AlterConfigsRequest, ResourceValues
from tests.support.kafka.admin_requests import JOIN, values
from tests.support.kafka.listener import kafka_broker, raw_client


async def test_bound_and_advertised_addresses_are_described(tmp_path):
    async with kafka_broker(tmp_path, kafka=KafkaSection(enabled=True, port=0, advertise="[::1]")) as broker:
        port = broker.kafka_address.rpartition(":")[2]
        async with raw_client(f"127.0.0.1:{port}") as raw:
            configs = await values(raw, BROKER, "1", source=4)
    assert configs["listeners"] == f"PLAINTEXT://127.0.0.1:{port}"
    assert configs["advertised.listeners"] == f"PLAINTEXT://[::1]:{port}"
    assert configs["listener.security.protocol.map"] == "PLAINTEXT:PLAINTEXT"


async def test_the_minimum_session_timeout_is_configurable(tmp_path):
    section = KafkaSection(enabled=True, port=0, min_session_timeout_ms=500)
    async with kafka_broker(tmp_path, kafka=section) as broker, raw_client(broker.kafka_address) as raw:
        codes = [(await raw.call(replace(JOIN, session_timeout_ms=ms))).error_code for ms in (499, 500)]
        assert codes == [Code.INVALID_SESSION_TIMEOUT, Code.MEMBER_ID_REQUIRED]
        assert (await values(raw, BROKER, "1"))["group.min.session.timeout.ms"] == "500"


async def test_the_defaults_can_be_replaced_with_none(tmp_path):
    """AlterConfigs resets every setting that it omits."""
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        [result] = (await raw.call(AlterConfigsRequest([ResourceValues(BROKER, "")]))).responses
    assert (result.error_code, result.error_message) == (Code.NONE, None)
