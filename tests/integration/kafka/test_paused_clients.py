"""Running groups of the Python clients are paused and rewound. `make kafka-compat ARGS=incident` adds Java's."""

import pytest

from tests.kafka_compat.incident import PYTHON_CLIENTS, running_groups


@pytest.mark.slow
async def test_each_client_stops_and_continues_at_the_new_offset(tmp_path):
    async with running_groups(tmp_path, PYTHON_CLIENTS, brokers=1, members=1) as incident:
        await incident.for_each(incident.without_faults)


@pytest.mark.heavy
async def test_the_coordinator_or_the_command_may_die_at_each_step(tmp_path):
    async with running_groups(tmp_path, PYTHON_CLIENTS, brokers=3, members=2) as incident:
        await incident.with_faults()
