from contextlib import ExitStack, closing
from functools import partial

import pytest

from flyq.testing import FlyqBroker
from tests.conformance.handlers.paths import DjangoRun, Run
from tests.support import forking
from tests.support.clients import plain_runner
from tests.support.programs import newest_python

forked_python = forking.fixture(*forking.WORKER)


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        yield broker


@pytest.fixture(params=["passes", pytest.param("plain", marks=pytest.mark.slow)])
def both_runners(request, monkeypatch):
    if request.param == "plain":
        plain_runner.install(monkeypatch.setattr)


@pytest.fixture
def start(broker, tmp_path_factory, build_once):
    def start(path, *args, **kwargs):
        kind = partial(DjangoRun, newest_python.interpreter(build_once)) if path.api == "django" else Run
        return stack.enter_context(closing(kind(broker, tmp_path_factory.mktemp("run"), path, *args, **kwargs)))

    with ExitStack() as stack:
        yield start
