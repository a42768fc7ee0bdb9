"""The shared parsers accept ordinary forms and name the cause for ambiguous ones."""

from __future__ import annotations

import pytest

from flyq.app.config import load_settings
from flyq.app.config_cluster import parse_member
from flyq.app.offline.new_cluster import parse_broker
from flyq.cli.common.options import parse_topic_configs
from flyq.client.retry import Retry
from flyq.metadata.controller.configs import checked_configs
from flyq.model.errors import ConfigError, InvalidConfig, UsageError
from flyq.model.inputs.addresses import parse_address
from flyq.model.inputs.text import Utf8Transcoder, decode_text
from flyq.model.inputs.times import parse_time_ms
from flyq.model.settings.config_input import normalize_config, normalize_group_config
from flyq.model.units import parse_duration_ms

NOON = 1_714_564_800_000  # 2024-05-01T12:00:00Z
NOW = NOON + 5_400_000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_selects_the_encoding(encoding: str) -> None:
    data = "\ufeffZürich 😀\n".encode(encoding)
    assert decode_text(data, "f") == "Zürich 😀\n"
    transcoder = Utf8Transcoder("f")
    assert b"".join(transcoder.feed(bytes([byte])) for byte in data).decode() == "Zürich 😀\n"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"a\nZ\xfc", "line 2 of f is not valid UTF-8"),
        (b"\xef\xbb\xbfa\nZ\xfc", "line 2 of f is not valid UTF-8"),
        (b"a\0b\0", "UTF-16 without"),
        (b"Z\0\xfc\0", "UTF-16 without"),
        (b"\xff\xfe\n\0a", "line 2 of f is not valid UTF-16"),
    ],
)
def test_other_encodings_are_refused(data: bytes, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        decode_text(data, "f")


@pytest.mark.parametrize("encoding", ["utf-32-le", "utf-32-be"])
def test_utf_32_is_refused_instead_of_misread(encoding: str) -> None:
    data = "\ufeffa\n".encode(encoding)
    with pytest.raises(UsageError, match="UTF-32"):
        decode_text(data, "f")
    transcoder = Utf8Transcoder("f")
    with pytest.raises(UsageError, match="UTF-32"):
        b"".join(transcoder.feed(bytes([byte])) for byte in data)


@pytest.mark.parametrize("chunks", [[b"1\n", b"\xff\xfe\0"], [b"Z\xfcrich\n", b"\xe9"], [b"", b"a"]])
def test_a_stream_without_a_mark_passes_at_once_and_unchanged(chunks: list[bytes]) -> None:
    transcoder = Utf8Transcoder("f")
    assert [transcoder.feed(chunk) for chunk in chunks] == chunks


@pytest.mark.parametrize(
    "text",
    [
        "1714564800", "1714564800.0", "1714564800000", "1714564800000000", "1714564800000000000", "20240501120000",
        "20240501T1200Z", "2024-05-01 12:00 UTC", "2024-05-01t12:00z", "2024/05/01 12:00", "2024-05-01 14:00:00 +0200",
        "2024-05-02+12:00", "1h30m", "90 minutes ago", "PT1H30M", "PT90M", "90MIN", "5_400s",
    ],
)  # fmt: skip
def test_time_forms(text: str) -> None:
    assert parse_time_ms(text, NOW) == NOON


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("202405011200", "ambiguous"), ("2024050112", "ambiguous"), ("17145648000000", "ambiguous"),
        ("20240501120000000", "ambiguous"), ("20241301000000", "not a time"), ("01/02/2024", "day and month"),
        ("6M", "minutes or months"), ("2024-05-01 12:00 CST", "offset"), ("+1h", "not a time"),
        ("20240501:20240502", "not a time"), ("9" * 101, "not a time"),
    ],
)  # fmt: skip
def test_ambiguous_times_are_refused(text: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        parse_time_ms(text, NOW)


@pytest.mark.parametrize(
    ("text", "cause"),
    [("6 M", "minutes or months"), ("P6M", "use days"), ("1y", "use days"), ("604.800", "thousands"),
     ("1,5h", "decimal point"), ("1m2d", "not a duration"), ("PT", "not a duration"), ("1h30", "not a duration")],
)  # fmt: skip
def test_ambiguous_durations_are_refused(text: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        parse_duration_ms(text, could_mean_months=True)


@pytest.mark.parametrize(
    ("key", "text", "canonical"),
    [
        ("segment.bytes", "1Gi", "1073741824"),
        ("retention.ms", "P7D", "604800000"),
        ("retention.ms", "7 days", "604800000"),
        ("retention.bytes", "Unlimited", "-1"),
        ("max.compaction.lag.ms", str(2**63 - 1), "-1"),
        ("flush.ms", str(2**63 - 1), str(10**15)),
        ("flush.messages", str(2**63 - 1), str(10**12)),
        ("cleanup.policy", "[delete, compact]", "compact,delete"),
        ("flush.policy", "OS", "os"),
    ],
)
def test_new_spellings_are_normalized_but_still_fail_on_replay(key: str, text: str, canonical: str) -> None:
    assert checked_configs(normalize_config({key: text})) == {key: canonical}
    with pytest.raises(InvalidConfig):
        checked_configs({key: text})


@pytest.mark.parametrize(("text", "stored"), [("6M", "360000"), ("604.800", "605")])
def test_ambiguous_values_are_refused_but_still_replay(text: str, stored: str) -> None:
    assert checked_configs({"retention.ms": text}) == {"retention.ms": stored}
    with pytest.raises(InvalidConfig, match="ambiguous"):
        normalize_config({"retention.ms": text})


@pytest.mark.parametrize(("size", "stored"), [("1Ki", "1024"), ("1KiB", "1KiB")])
def test_validator_sizes_are_rewritten_to_the_stored_syntax(size: str, stored: str) -> None:
    assert normalize_config({"validators": f"record-size:{size}"}) == {"validators": f"record-size:{stored}"}


def test_upper_case_m_is_minutes_where_months_are_implausible() -> None:
    Retry(backoff="1S..1M")
    given = dict.fromkeys(("broker.shutdown_timeout_ms", "log.flush_ms"), "5M")
    values = load_settings(None, {}, given).values
    assert [values[key] for key in given] == [300_000, 300_000]
    assert parse_topic_configs(["segment.ms=5M"]) == {"segment.ms": "300000"}
    assert normalize_group_config({"session.timeout.ms": "1M"}) == {"session.timeout.ms": "60000"}


@pytest.mark.parametrize("key", ["delete.retention.ms", "min.compaction.lag.ms", "offsets.retention.ms"])
def test_upper_case_m_is_refused_for_retention_periods(key: str) -> None:
    normalize = normalize_group_config if key.startswith("offsets") else normalize_config
    with pytest.raises(InvalidConfig, match="months"):
        normalize({key: "6M"})


def test_cluster_members_have_the_same_host_forms() -> None:
    assert parse_member(" 1@tcp://[::1]:2:3") == parse_broker("1@tcp://[::1]:1:2:3").member == (1, "::1", 2, 3)
    for host, cause in (("SSL://a", "scheme"), ("a/b", "path"), ("a;b", "commas")):
        with pytest.raises(ConfigError, match=cause):
            parse_member(f"1@{host}:2:3")
        with pytest.raises(UsageError, match=cause):
            parse_broker(f"1@{host}")


def test_a_plaintext_scheme_is_dropped() -> None:
    assert parse_address("PLAINTEXT://a:1") == ("a", 1)
    assert parse_address("tcp://[::1]/") == ("::1", None)


@pytest.mark.parametrize(
    ("text", "cause"),
    [("SSL://a:1", "scheme SSL://"), ("a:1;b:2", "commas"), ("ann:secret@a:1", "separately"), ('"a"', "quotes"),
     pytest.param("a:" + "9" * 5000, "no port", id="long port")],
)  # fmt: skip
def test_invalid_addresses_name_the_cause(text: str, cause: str) -> None:
    with pytest.raises(UsageError, match=cause) as caught:
        parse_address(text)
    assert "secret" not in caught.value.message
