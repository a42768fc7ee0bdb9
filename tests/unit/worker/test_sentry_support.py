"""Each handler call has its own Sentry scope."""

import inspect
import sys

import pytest
import sentry_sdk

from flyq.worker.sentry_support import with_own_sentry_scope


def plain(record, producer):
    producer.append(sentry_sdk.get_isolation_scope().apply_to_event({}, {}).get("user"))
    sentry_sdk.set_user({"id": record})


async def coroutine(record, producer):
    plain(record, producer)


def decorated(record, producer):
    return coroutine(record, producer)


@pytest.mark.parametrize("handler", [plain, coroutine, decorated])
async def test_a_call_has_the_user_of_the_application_and_not_of_an_earlier_call(handler):
    wrapped, users = with_own_sentry_scope(handler, handler is coroutine), []
    with sentry_sdk.isolation_scope() as scope:
        scope.set_user({"id": "application"})
        for record in ("ada", "grace"):
            if inspect.isawaitable(result := wrapped(record, producer=users)):
                await result
    assert users == [{"id": "application"}] * 2


def test_an_application_without_sentry_keeps_its_handler(monkeypatch):
    monkeypatch.delitem(sys.modules, "sentry_sdk")
    assert with_own_sentry_scope(plain, False) is plain
