"""`flyq.connection_settings` reads what the commands read."""

from __future__ import annotations

import inspect
import os
import ssl
from pathlib import Path

import pytest

import flyq
from flyq.errors import ConfigError


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("FLYQ_")]:
        monkeypatch.delenv(name)


def test_unset_settings_keep_the_defaults_of_connect() -> None:
    assert flyq.connection_settings() == {"bootstrap": "localhost:7171"}


def test_variables_take_precedence_over_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "client.toml"
    file.write_text('[client]\nbootstrap_servers = ["a:1", "b:2"]\nuser = "app"\npassword = "old"\ntimeout_ms = "5s"\n')
    monkeypatch.setenv("FLYQ_CLIENT__PASSWORD", "new")
    expected = {"bootstrap": "a:1,b:2", "user": "app", "password": "new"}
    expected |= {"request_timeout_ms": 5000, "connect_timeout_ms": 5000}
    assert flyq.connection_settings(file) == expected
    monkeypatch.setenv("FLYQ_CONFIG", str(file))
    assert flyq.connection_settings() == expected
    for name, value in {"CLIENT__TLS": "1", "CLIENT__TOKEN": "t", "CLIENT__CLIENT_ID": "shop"}.items():
        monkeypatch.setenv(f"FLYQ_{name}", value)
    settings = flyq.connection_settings()
    assert (settings["ssl"].verify_mode, settings["token"], settings["client_id"]) == (ssl.CERT_REQUIRED, "t", "shop")
    inspect.signature(flyq.connect).bind(**settings)
    with pytest.raises(ConfigError, match=r"missing\.toml cannot be read"):
        flyq.connection_settings(tmp_path / "missing.toml")


def test_a_misspelled_variable_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLYQ_CLIENT_TLS", "true")
    with pytest.raises(ConfigError, match=r"FLYQ_CLIENT_TLS: .* rename it to FLYQ_CLIENT__TLS"):
        flyq.connection_settings()


def test_a_client_ignores_variables_that_resemble_a_brokers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLYQ_KAFKA_PORT", "9092")
    assert "bootstrap" in flyq.connection_settings()
