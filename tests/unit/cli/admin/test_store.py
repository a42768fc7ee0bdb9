"""`flyq admin store` reports a store as healthy only if it is known to be, and gives it up only when told to."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from flyq.cli.admin.store import store
from flyq.client.admin.remote_store import RemoteCheck
from flyq.model.errors import NotLeader
from flyq.model.messages import core as m
from flyq.model.messages.remote import BEYOND_END, DAMAGED, MISSING, RemoteFault
from flyq.model.settings.tiered_config import REMOTE_STORAGE
from flyq.program.exit_codes import OK, UNHEALTHY
from flyq.program.runtime import Target


class Admin:
    """Each of `topics` has one partition, and only the topic `tiered` has objects."""

    def __init__(self):
        self.topics, self.findings = ["local", "tiered"], {}
        self.former_partitions, self.is_given_up = 2, False

    async def describe_topics(self, names):
        configs = {name: {REMOTE_STORAGE: m.ConfigValue(json.dumps(name == "tiered"), "topic")} for name in names}
        return {name: m.TopicDescription(configs=configs[name]) for name in names}

    async def partition_states(self, client, names, numbers, regex):
        return [SimpleNamespace(topic=name, partition=0) for name in names or self.topics]

    async def verify_remote_store(self, states, contents, on_progress):
        return [RemoteCheck(state.topic, state.partition, objects=3, **self.findings) for state in states]

    async def give_up_remote_store(self, timeout_ms, validate_only=False):
        self.is_given_up |= not validate_only
        return self.former_partitions


@pytest.fixture
def admin(monkeypatch):
    admin = Admin()
    client = SimpleNamespace(admin=admin, settings=SimpleNamespace(request_timeout_ms=1000))
    monkeypatch.setattr(Target, "run_admin", lambda _, command, **options: asyncio.run(command(client, **options)))
    monkeypatch.setattr("flyq.cli.admin.partitions.partition_states", admin.partition_states)
    return admin


def run(arguments):
    return CliRunner().invoke(store, arguments, standalone_mode=False)


def fault(kind):
    return RemoteFault(kind, 0, 10, 1, "file:///store/a")


@pytest.mark.parametrize(("option", "result"), [("", "present"), ("--contents", "intact")])
def test_only_tiered_topics_are_verified(admin, option, result):
    assert run(f"verify {option}").stdout == f"3 objects of 1 partitions checked: all are {result}\n"


def test_a_selection_without_a_tiered_topic_is_a_mistake_but_such_a_cluster_is_not(admin):
    assert "no selected topic is tiered" in str(run("verify local").exception)
    assert run("verify local tiered").return_value == OK
    admin.topics = ["local"]
    assert run("verify").return_value == OK


@pytest.mark.parametrize(
    ("kinds", "exit_code"), [([], OK), ([BEYOND_END], OK), ([BEYOND_END, MISSING], UNHEALTHY), ([DAMAGED], UNHEALTHY)]
)
def test_every_fault_is_listed_but_objects_beyond_the_end_are_harmless(admin, kinds, exit_code):
    admin.findings = {"faults": list(map(fault, kinds))}
    text, document = run("verify"), json.loads(run("verify --format json").stdout)
    assert text.return_value == exit_code and all(kind in text.stdout for kind in kinds)
    assert ("all are present" in text.stdout) == document["healthy"] == (exit_code == OK)
    assert [each["kind"] for each in document["faults"]] == kinds


def test_a_partition_that_was_not_verified_is_not_healthy(admin):
    admin.findings = {"error": NotLeader("no leader")}
    result = run("verify")
    assert (result.return_value, result.stdout) == (UNHEALTHY, "")
    assert "tiered-0 was not verified: no leader" in result.stderr


@pytest.mark.parametrize(
    ("options", "partitions", "result"),
    [("--yes", 2, "given up"), ("--yes --dry-run", 2, "would be given up"), ("--yes", 0, "not in use")],
)
def test_the_store_is_given_up_only_if_it_is_awaited(admin, options, partitions, result):
    admin.former_partitions = partitions
    assert run(f"give-up {options}").stdout == f"remote store: {result} (partitions {partitions})\n"
    assert admin.is_given_up == (result == "given up")


def test_giving_up_needs_a_confirmation(admin):
    assert "Pass --yes" in str(run("give-up").exception) and not admin.is_given_up
