"""Topic validators on a running broker: invalid records are rejected, and rejections are counted."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.model.errors import InvalidConfig, RejectedByValidator

FILES = {
    "orders.json": json.dumps({"type": "object", "required": ["id"]}),
    "no_cards.py": "def validate(topic, record):\n    if b'4111' in record.value: raise ValueError('holds a card')\n",
}


@pytest.fixture
async def broker(tmp_path: Path) -> Any:
    directory = tmp_path / "validation"
    directory.mkdir()
    for name, content in FILES.items():
        (directory / name).write_text(content)
    env = {
        "FLYQ_BROKER__DATA_DIR": str(tmp_path / "data"),
        "FLYQ_LISTEN__PORT": "0",
        "FLYQ_VALIDATION__FOLDER": str(directory),
    }
    config, _ = load_config(None, env, {})
    async with Broker(config) as broker:
        yield broker


@pytest.mark.slow
async def test_each_kind_of_rule(broker: Broker) -> None:
    async with flyq.connect(broker.address) as client:
        rules = "header-required:trace,record-size:1KiB,json-schema:orders,python:no_cards"
        await client.admin.create_topics(
            {"orders": {"configs": {"validators": rules}}, "cards": {"configs": {"validators": "python:no_cards"}}}
        )
        async with client.producer() as producer:
            good = [(b"k", b'{"id": %d}' % number) for number in range(3)]
            headers = [("trace", b"1")]
            await producer.send_and_wait("orders", good[0][1], headers=headers)
            for value, named, rule in (
                (b'{"id": 1}', None, "header-required:trace"),
                (b'{"id": "%s"}' % (b"x" * 1024), headers, "record-size:1KiB"),
                (b'{"no": 1}', headers, "json-schema:orders"),
                (b'{"id": 41111111}', headers, "python:no_cards"),
            ):
                with pytest.raises(RejectedByValidator) as caught:
                    await producer.send_and_wait("orders", value, headers=named)
                assert caught.value.details == {"validator": rule, "record": 0}
            results = await producer.send_many("cards", [*good, (b"k", b"4111")], partition=0)
            assert [result.offset for result in results[:3]] == [0, 1, 2] and results[3].details["record"] == 3
        async with client.consumer("orders", auto_offset_reset="earliest") as consumer:
            assert (await consumer.getone()).value == b'{"id": 0}'
            assert await consumer.getmany(timeout_ms=100) == {}
        with pytest.raises(InvalidConfig, match="json-schema"):
            await client.admin.alter_configs("orders", {"validators": "json-shema:orders"})
    text = await broker.core.metrics.text()
    found = text.decode() if isinstance(text, bytes) else text
    counted = [line for line in found.splitlines() if line.startswith("flyq_validator_refusals_total{")]
    assert len(counted) == 5, counted
    assert 'flyq_validator_refusals_total{rule="python:no_cards",topic="cards"} 1.0' in counted
