"""A worker says how to correct the topics that were created by hand."""

import asyncio
import shlex

import pytest

from flyq.client.admin.missing_topics import create_if_missing
from tests.support import commands

pytestmark = pytest.mark.slow

LETTERS = {"configs": {"index.secondary": "key,header:flyq-tick", "retention.ms": -1}}


async def test_the_commands_in_the_warnings_correct_the_topic(client, flyq_broker):
    await client.admin.create_topics({"t": {"configs": {"index.secondary": "json:a,key", "cleanup.policy": "compact"}}})
    warnings = await create_if_missing(client.admin, "t", LETTERS)
    settings = ["index.secondary=json:a,key,header:flyq-tick", "cleanup.policy=delete", "retention.ms=-1"]
    assert [warning.split()[-1] for warning in warnings] == settings
    env = commands.environment(FLYQ_BOOTSTRAP_SERVERS=flyq_broker.bootstrap_servers)
    for warning in warnings:
        process = commands.start(*shlex.split(warning.partition("run: flyq ")[2]), env=env)
        _, errors = await asyncio.to_thread(process.communicate)
        assert process.returncode == 0, errors
    assert await create_if_missing(client.admin, "t", LETTERS) == []


async def test_no_warning_for_a_created_topic_or_a_chosen_retention(client):
    for _ in range(2):
        assert await create_if_missing(client.admin, "t", LETTERS) == []
    await client.admin.alter_topics({"t": {"set": {"retention.ms": "90d"}}})
    assert (
        await create_if_missing(client.admin, "t", LETTERS) == await create_if_missing(client.admin, "jobs", {}) == []
    )
