from contextlib import ExitStack, closing

import pytest

from flyq.testing import FlyqBroker
from tests.conformance.handlers.paths import Run


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        yield broker


@pytest.fixture
def start(broker, tmp_path_factory):
    def start(*args, **kwargs):
        return stack.enter_context(closing(Run(broker, tmp_path_factory.mktemp("run"), *args, **kwargs)))

    with ExitStack() as stack:
        yield start
