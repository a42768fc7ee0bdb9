"""Command lines that ran on 0.5.0 and that 0.6.0 refused."""

import subprocess
import sys

import pytest

from tests.support.commands import START_SECONDS, environment, read_line, start

pytestmark = pytest.mark.slow


def flyq(*arguments):
    command = [sys.executable, "-m", "flyq", *arguments]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=START_SECONDS)


def test_dev_starts_beside_the_variables_of_an_application():
    with start("dev", "--port", "0", env=environment(FLYQ_PRODUCER__LINGER_MS="5")) as dev:
        try:
            assert read_line(dev.stdout).startswith(b"FlyQ is ready at 127.0.0.1:")
        finally:
            dev.terminate()
        assert b"warning: ignoring FLYQ_PRODUCER__LINGER_MS" in dev.communicate(timeout=START_SECONDS)[1]


def test_produce_names_the_flag_that_ignores_unknown_fields(flyq_broker):
    flyq_broker.create_topic("readings")
    line = '{"key": "b1", "value": "21.5", "unit": "C"}'
    command = "produce", "readings", line, "-f", "json", "-b", flyq_broker.bootstrap_servers
    refused = flyq(*command)
    assert refused.returncode == 2 and "pass --ignore-unknown-fields" in refused.stderr
    assert flyq(*command, "--ignore-unknown-fields").returncode == 0
    assert [(record.key, record.value) for record in flyq_broker.read_records("readings")] == [(b"b1", b"21.5")]
