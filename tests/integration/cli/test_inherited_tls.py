"""A connection error says so if the address has been replaced, but the TLS settings of a file still apply."""

import pytest

from flyq.cli.root import run
from flyq.testing import FlyqBroker

NOTE = "{} replaces only the address, so the TLS settings of client.toml still apply: {} to connect without them"


@pytest.fixture(scope="module")
def plaintext():
    with FlyqBroker() as broker:
        yield broker.bootstrap_servers


@pytest.mark.parametrize("command", ["admin topics list", "produce orders book"])
@pytest.mark.parametrize(
    ("options", "variables", "note"),
    [
        ("-b {}", {"FLYQ_CONFIG": "client.toml"}, NOTE.format("-b", "unset FLYQ_CONFIG")),
        ("-b {} --config client.toml", {}, NOTE.format("-b", "leave out --config")),
        (
            "",
            {"FLYQ_CONFIG": "client.toml", "FLYQ_BOOTSTRAP_SERVERS": "{}"},
            NOTE.format("FLYQ_BOOTSTRAP_SERVERS", "unset FLYQ_CONFIG"),
        ),
        ("--config client.toml", {}, None),
        ("-b {}", {"FLYQ_CLIENT__TLS": "true"}, None),
    ],
)
def test_the_error_names_the_file(plaintext, tmp_path, monkeypatch, capsys, command, options, variables, note):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "client.toml").write_text(f'[client]\nbootstrap_servers = "{plaintext}"\ntls = true\n')
    for name, value in variables.items():
        monkeypatch.setenv(name, value.format(plaintext))
    assert run([*command.split(), *options.format(plaintext).split()]) == 5
    error = capsys.readouterr().err
    assert "uses TLS" in error
    assert note in error if note else "still apply" not in error
