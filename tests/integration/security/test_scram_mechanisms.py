"""Which passwords each SCRAM mechanism accepts after each way of changing one."""

from __future__ import annotations

import hashlib

import msgspec
import pytest

from flyq.kafka.tables import users as u
from flyq.metadata.snapshot.security_snapshot import SecurityRow, security_fields, security_from
from tests.support.kafka.listener import raw_client
from tests.support.security import scram as scram_logins
from tests.support.security.scram import BITS, accepted, log_in, refusal

secure = scram_logins.secure

pytestmark = pytest.mark.slow


async def test_a_replaced_password_works_with_neither_mechanism(secure):
    async def alter(mechanism, password=None):
        if password is None:
            request = u.AlterCredentialsRequest([u.Deletion("ann", mechanism)])
        else:
            salted = hashlib.pbkdf2_hmac(f"sha{BITS[mechanism]}", password.encode(), bytes(16), 4096)
            request = u.AlterCredentialsRequest([], [u.Upsertion("ann", mechanism, 4096, bytes(16), salted)])
        return (await raw.call(request)).results[0].error_code

    async def described():
        [result] = (await raw.call(u.DescribeCredentialsRequest([u.UserName("ann")]))).results
        return result.error_code or {info.mechanism: info.iterations for info in result.credential_infos}

    async with secure.connect() as client, raw_client(secure.broker.kafka_address, secure.tls) as raw:
        assert await log_in(raw, 512, "admin", secure.admin_login.password) is None  # written by `cluster init`
        assert await alter(2, "first") == 0
        assert (await accepted(secure, "first"), await described()) == ([512], {2: 4096})
        assert (await client.admin.describe_users())["ann"].password
        await client.admin.alter_user("ann", "second")
        assert (await accepted(secure, "first"), await accepted(secure, "second")) == ([], [256, 512])
        assert await alter(1, "third") == 0
        assert (await accepted(secure, "second"), await accepted(secure, "third")) == ([], [256])
        assert [await alter(2, "fourth"), await alter(1, "third")] == [0, 0]  # set separately, so independent
        assert (await accepted(secure, "fourth"), await accepted(secure, "third")) == ([512], [256])
        view = secure.broker.core.image.security
        assert security_from(msgspec.convert(security_fields(view), SecurityRow)).users == view.users
        assert [await alter(2), await alter(2), await described()] == [0, 91, {1: 4096}]
        message = await refusal(secure, 512, "ann", "third")
        assert "no SCRAM-SHA-512 credential" in message and message == await refusal(secure, 512, "nobody", "third")
        assert await alter(2, "third") == 0
        await client.admin.alter_user("ann", None)
        assert (await accepted(secure, "third"), await described()) == ([], 91)
        for mechanism in BITS:
            await client.admin.alter_user("ann", "fifth")
            assert [await described(), await alter(mechanism), await described()] == [{1: 16384, 2: 16384}, 0, 91]


@pytest.mark.parametrize("mechanism", BITS)
async def test_salts_of_any_length_up_to_the_limit(secure, mechanism):
    async def alter(size):
        salted = hashlib.pbkdf2_hmac(f"sha{BITS[mechanism]}", b"p%d" % size, bytes(size), 4096)
        request = u.AlterCredentialsRequest([], [u.Upsertion("ann", mechanism, 4096, bytes(size), salted)])
        return (await raw.call(request)).results[0].error_code

    async with raw_client(secure.broker.kafka_address, secure.tls) as raw:
        await log_in(raw, 256, "admin", secure.admin_login.password)
        assert [await alter(size) for size in (8, 64, 513)] == [0, 0, 93]
        for size in (0, 512, 4):
            assert await alter(size) == 0 and await accepted(secure, f"p{size}") == [BITS[mechanism]]
    view = secure.broker.core.image.security
    assert security_from(msgspec.convert(security_fields(view), SecurityRow)).users == view.users
    await secure.broker.stop()
    await secure.start(FLYQ_KAFKA__ENABLED="true", FLYQ_KAFKA__PORT="0")
    assert await accepted(secure, "p4") == [BITS[mechanism]]
