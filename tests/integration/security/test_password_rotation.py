"""Two passwords work during a rotation, and revoking either closes exactly its connections."""

import asyncio

import pytest

from flyq.apply.file import parse_state
from flyq.client.cluster.login import Login
from flyq.model.errors import FlyqError, InvalidRequest, MetadataConflict, UnknownUser, UsageError
from flyq.model.messages import core as m
from flyq.model.messages import security as s
from flyq.protocol import apis
from flyq.security.authn.logins import Logins
from tests.support.security import scram as scram_logins
from tests.support.security.broker import admin as command
from tests.support.security.scram import accepted

secure = scram_logins.secure

pytestmark = pytest.mark.slow

BOTH = [256, 512]


async def is_served(connection):
    return (await connection.call(apis.METADATA, m.MetadataRequest(), m.MetadataResponse, timeout=20)).brokers


async def is_closed(connection):
    async with asyncio.timeout(20):
        await connection.closed
    return connection.is_closed


@pytest.mark.parametrize("end", ["revoked", "expired", "altered"])
async def test_both_passwords_work_until_the_rotation_ends(secure, end):
    async with secure.connect() as client:
        admin = client.admin
        await admin.create_user("ann", "old")
        before = await secure.open(Login("ann", "old"))
        await admin.rotate_password("ann", "new")
        old, new = await secure.open(Login("ann", "old")), await secure.open(Login("ann", "new"))
        assert [await accepted(secure, password) for password in ("old", "new", "wrong")] == [BOTH, BOTH, []]
        with pytest.raises(InvalidRequest, match="revoke-previous-password ann"):
            await admin.rotate_password("ann", "third")
        for password in ("new", "old", "new"):  # repeated, rolled back and repeated again
            await admin.rotate_password("ann", password)
            assert all([await is_served(connection) for connection in (before, old, new)])
        assert (await admin.describe_users())["ann"].previous_password_expires_ms > 0

        if end == "revoked":
            await admin.revoke_previous_password("ann")
        elif end == "expired":
            await admin.rotate_password("ann", "new", overlap_ms=200)
        else:
            await admin.alter_user("ann", "new")
        assert await is_closed(before) and await is_closed(old)
        assert await (is_closed if end == "altered" else is_served)(new)
        await admin.rotate_password("ann", "new")  # must not make the old password valid again
        assert [await accepted(secure, password) for password in ("old", "new")] == [[], BOTH]
        assert (await admin.describe_users())["ann"].previous_password_expires_ms == 0


async def test_plaintext_logins_and_cookies(secure):
    outcomes = []
    logins = Logins(
        lambda: secure.broker.core.image.security,
        lambda: 1,
        lambda: 0,
        observer=lambda *event: outcomes.append(event[0]),
    )
    async with secure.connect() as client:
        await client.admin.create_user("ann", "old")
        await client.admin.rotate_password("ann", "new")
        cookies = [
            logins.cookie(logins.by_password("", "ann", logins.check_password("ann", p))) for p in ("old", "new")
        ]
        assert outcomes == ["previous_password", "ok"] and all(map(logins.by_cookie, cookies))
        await client.admin.revoke_previous_password("ann")
        assert [bool(logins.by_cookie(cookie)) for cookie in cookies] == [False, True]
        assert logins.check_password("ann", "old") is None


async def test_mistakes_change_nothing(secure):
    async with secure.connect() as client:
        admin = client.admin
        await admin.create_user("ann", "old")
        before = secure.broker.core.image
        await admin.revoke_previous_password("ann")
        await admin.rotate_password("ann", "new", validate_only=True)
        with pytest.raises(UnknownUser):
            await admin.rotate_password("bob", "new")
        for password, overlap_ms in ((None, 1), ("", 1), ("new", 0), ("new", 2**40)):
            with pytest.raises(UsageError):
                await admin.rotate_password("ann", password, overlap_ms=overlap_ms)
        other_salts = (
            s.Scram(bytes(16), 4096, bytes(32), bytes(32)),
            s.ScramSha512(bytes(16), 4096, bytes(64), bytes(64)),
        )
        connection = await secure.open(secure.admin_login)
        with pytest.raises(MetadataConflict):
            request = s.RotatePasswordRequest("ann", *other_salts, 1000)
            await connection.call(apis.ROTATE_PASSWORD, request, s.RotatePasswordResponse, timeout=20)
        after = secure.broker.core.image
        assert after.security == before.security


@pytest.mark.parametrize("text", ["7", "86400", "0s", "-1d", "6M", "400d", "", "soon"])
def test_an_unclear_overlap_is_refused(text):
    with pytest.raises(FlyqError, match=r"users\.ann: "):
        parse_state(f"users:\n  ann:\n    password_overlap: {text}\n".encode(), "users.yaml")


async def test_the_commands_and_apply(secure):
    directory, file = secure.directory, secure.directory / "users.toml"
    file.write_text('[users.ann]\npassword_env = "ANN"\npassword_overlap = "1d"\n')
    for password in ("first", "second"):
        await command(directory, f"apply {file} --yes", ANN=password)
    assert [await accepted(secure, password) for password in ("first", "second")] == [BOTH, BOTH]
    await command(directory, "users revoke-previous-password ann")
    await command(directory, "users rotate-password ann", FLYQ_NEW_PASSWORD="third")
    await command(directory, "users list")
    await secure.broker.stop()
    await secure.start(FLYQ_KAFKA__ENABLED="true", FLYQ_KAFKA__PORT="0")
    assert [await accepted(secure, password) for password in ("first", "second", "third")] == [[], BOTH, BOTH]
