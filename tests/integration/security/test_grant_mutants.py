"""Each mutant remembers too much, and a scenario of `test_remembered_grants.py` must notice that on either port."""

from __future__ import annotations

import contextlib

import pytest

from flyq.broker.services.policies import grants
from flyq.broker.services.policies.authorizer import RequestAuthorizer
from flyq.broker.services.writes.owned_producers import OwnedProducers
from flyq.broker.services.writes.produce import ProduceHandler
from flyq.kafka.broker import KafkaBroker
from flyq.metadata.image import image
from flyq.net.registry import ConnectionRegistry
from flyq.net.remembered_login import RememberedLogin
from flyq.security.authn.logins import Logins
from tests.support.mutation import FunctionEdit as Edit
from tests.support.security import grant_scenarios as s
from tests.support.security.open_connections import KafkaPort, NativePort

pytestmark = [pytest.mark.heavy, pytest.mark.interpreted]


def ignoring(*parts):
    """Return the edit with which a change of these parts of the metadata keeps the version."""
    keep_version = f"if changed.keys() <= {set(parts)}: image.access_version = self.access_version"
    return Edit(image.MetadataImage._replace, "return image", f"{keep_version}\n        return image")


def remembering(expression):
    """Return the edit with which the produce handler evaluates an expression only once for each topic."""
    remembered = f"vars(self).setdefault(str(write.topic_id), {expression})"
    return Edit(ProduceHandler._append, expression, remembered)


def mutants():
    cover, is_valid = grants.Grants.cover, RememberedLogin.is_valid
    follow, request_key = grants.Grants._follow_metadata, "if grants.request_key else None"
    return {
        "version ignores security": (s.topic_acl_removed, [ignoring("security")]),
        "grants outlive the version": (s.group_acl_removed, [Edit(follow, "self._by_client, self._size = {}, 0", "")]),
        "enforcement is read once": (
            s.acls_enforced,
            [Edit(follow, "image.security.enabled", "image.security.enabled and self._is_enforcing")],
        ),
        "denials are remembered": (s.topic_acl_removed, [Edit(RequestAuthorizer._denied_items, "not refused", "True")]),
        "any topic is covered": (s.other_resources, [Edit(cover, "not in granted", "is None")]),
        "any group is covered": (
            s.other_resources,
            [Edit(method, request_key, "if False else None") for method in (cover, grants.Grants.remember)],
        ),
        "any transactional id is covered": (
            s.other_resources,
            [Edit(cover, request_key, "if grants.request_key == 'group' else None")],
        ),
        "scopes are ignored": (s.new_login_with_fewer_scopes, [Edit(grants._client_key, "peer.scopes", "()")]),
        "principals are ignored": (
            s.new_login_as_another_principal,
            [Edit(grants._client_key, "peer.principal", "0")],
        ),
        "a login outlives its user": (s.user_deleted, [Edit(is_valid, "version == self._version and ", "")]),
        "a login outlives its token": (s.token_deleted, [Edit(is_valid, "version == self._version and ", "")]),
        "a login never expires": (s.token_expired, [Edit(is_valid, " and not self._has_expired()", "")]),
        "a credential never expires": (
            s.previous_password_expired,
            [Edit(Logins.expires_ms, "self.credential_expires_ms(session)", "0")],
        ),
        "a session never expires": (s.new_login_expired, [Edit(Logins.expires_ms, "session.ends_ms", "0")]),
        "a new login is not noticed": (s.new_login_expired, [Edit(is_valid, "session is self._session", "True")]),
        "a producer id has any owner": (
            s.producer_id_of_another_principal,
            [Edit(OwnedProducers.check, "!= principal", "is None")],
        ),
        "a setting is remembered": (s.setting_changed, [remembering("partition.config")]),
    }


@pytest.fixture(autouse=True)
def no_sweeps(monkeypatch):
    """They close ended sessions within a second, which would hide a mutant on a slow machine."""
    monkeypatch.setattr(ConnectionRegistry, "_begin_sweeping", lambda _: None)


async def assert_detected(directory, port, scenario, edits):
    async with s.secured(directory, [port]) as rig:
        with contextlib.ExitStack() as stack, pytest.raises(AssertionError):
            for edit in edits:
                stack.enter_context(edit.applied())
            await scenario(rig)


@pytest.mark.parametrize("port", s.PORTS)
@pytest.mark.parametrize("name", mutants())
async def test_a_mutant_is_detected(tmp_path, port, name):
    await assert_detected(tmp_path, port, *mutants()[name])


async def test_a_version_that_ignores_topics_is_detected(tmp_path):
    """Only native requests have topic ids."""
    edit = ignoring("topics_by_name", "topics_by_id", "partition_count")
    await assert_detected(tmp_path, NativePort, s.topic_replaced, [edit])


async def test_a_remembered_topic_id_is_detected(tmp_path):
    """Only Kafka's requests have topic names."""
    lookup = "topic_named(self._core.image, name)"
    edit = Edit(KafkaBroker.topic_id, lookup, f"vars(self).setdefault(name, {lookup})")
    await assert_detected(tmp_path, KafkaPort, s.topic_replaced, [edit])


@pytest.mark.parametrize("port", s.PORTS)
async def test_a_remembered_leader_is_detected(tmp_path, port):
    edit = remembering("self._led_partition(_partition_id((write.topic_id, write.partition)))")
    with edit.applied(), pytest.raises(AssertionError):
        await s.leader_moved(tmp_path, [port])
