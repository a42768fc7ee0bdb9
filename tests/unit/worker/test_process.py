"""A signal during the start-up of a worker's lifespan."""

from unittest.mock import Mock

import pytest

from flyq.worker.process import WorkerProcess


def test_only_the_first_signal_unwinds_the_start_up():
    """A second one would interrupt the release of what the lifespan has acquired."""
    process = Mock(_stopping=False)
    with pytest.raises(SystemExit) as raised:
        WorkerProcess._cancel_start_up(process)
    WorkerProcess._cancel_start_up(process)
    assert raised.value.code == 0 and process._limit_exit.call_count == 1
