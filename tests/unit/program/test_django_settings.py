"""Connection settings from Django's settings module."""

from pathlib import Path
from types import SimpleNamespace

import django.conf
import pytest

from flyq.errors import ConfigError
from flyq.program.django_settings import with_django_settings
from flyq.program.runtime import make_target


@pytest.fixture
def resolve(monkeypatch):
    def resolve(connection, flag=None):
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
        monkeypatch.setattr(django.conf, "settings", SimpleNamespace(FLYQ_CONNECTION=connection))
        return with_django_settings(make_target(None, flag, None)).settings

    return resolve


def test_flags_and_variables_take_precedence(resolve, monkeypatch):
    monkeypatch.setenv("FLYQ_CLIENT__USER", "operator")
    given = {"BOOTSTRAP_SERVERS": ("a:1", "b:1"), "USER": "app", "authority": Path("/ca.pem"), "TOKEN": None}
    found = resolve(given)
    assert (found.bootstrap_servers, found.user, found.authority, found.token) == ("a:1,b:1", "operator", "/ca.pem", "")
    assert resolve(given, "localhost:7171").bootstrap_servers == "localhost:7171"


@pytest.mark.parametrize("given", ["a:1", {"BOOTSTRAP_SERVER": "a:1"}, {"TLS": "maybe"}])
def test_a_mistake_names_the_setting(resolve, given):
    with pytest.raises(ConfigError, match=r"FLYQ_CONNECTION in shop\.settings"):
        resolve(given)
