"""The application's handlers as Django tasks. A task has no producer, so it returns its output."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from django.tasks import task

from tests.conformance.handlers import application


@task
def plain(kind):
    application.note(kind)
    application.plain(SimpleNamespace(topic="", value=kind), Mock())
    return kind


@task
async def coroutine(kind):
    application.note(kind)
    await application.coroutine(SimpleNamespace(topic="", value=kind), AsyncMock())
    return kind
