"""A table needs only the permission to read its topic, and does not hide the loss of that permission."""

import pytest

from flyq.errors import NotAuthorized, TableStale
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_a_table_needs_only_read(secure):
    acls = [Acl("User:reader", Operation.READ, ResourceKind.TOPIC, "t")]
    login = await secure.user("reader", acls)
    async with secure.connect() as operator, secure.connect(login) as client:
        await operator.admin.create_topics({name: {"configs": {"cleanup.policy": "compact"}} for name in ("t", "u")})
        async with (producer := operator.producer(transactional_id="w")).transaction():
            await producer.send_and_wait("t", b"1", key=b"a")
        with pytest.raises(NotAuthorized):
            await client.table("u").start()
        async with client.table("t") as table:
            assert table == {b"a": b"1"}
        async with client.table("t", max_age_ms=500) as table:
            await operator.admin.alter_acls(remove=acls)
            await until(lambda: client.events.counts["table_reloading"] > 1 and table.age > 0.5)
            with pytest.raises(TableStale, match="User:reader"):
                table[b"a"]
