"""Reads connection settings from a Django project."""

from __future__ import annotations

import os
from collections.abc import Mapping

import msgspec

from flyq.app.config import parse_value
from flyq.model.errors import ConfigError
from flyq.net.advice import DJANGO
from flyq.program.runtime import Target

SETTING = "FLYQ_CONNECTION"


def with_django_settings(target: Target) -> Target:
    """Like `apply_django_settings`, but only if the environment names a Django project."""
    return apply_django_settings(target) if os.environ.get("DJANGO_SETTINGS_MODULE") else target


def apply_django_settings(target: Target) -> Target:
    """Apply the settings that no flag, variable or file has set. Raises `ConfigError`."""
    from django.conf import settings

    return apply_connection(target, getattr(settings, SETTING, {}))


def apply_connection(target: Target, given: object) -> Target:
    """Like `apply_django_settings`, with the value of the setting."""
    origin = f"{SETTING} in {os.environ.get('DJANGO_SETTINGS_MODULE', 'the settings')}"
    if not isinstance(given, Mapping):
        raise ConfigError(f'{origin} must be a dict, such as {{"BOOTSTRAP_SERVERS": "localhost:7171"}}')
    values = {}
    for name, value in given.items():
        key = f"client.{str(name).lower()}"
        if value is not None and key not in target.explicit_keys:
            values[key.removeprefix("client.")] = parse_value(origin, key, _as_in_toml(value))
    advice = DJANGO if given else target.advice
    return target._replace(settings=msgspec.structs.replace(target.settings, **values), advice=advice)


def settings_source() -> str:
    """Name the module of the loaded settings, and their class under django-configurations.

    Their values cannot identify them: some differ in each process, and `--reload` changes others.
    """
    from django.conf import settings

    # After `settings.configure` and under `override_settings`, `SETTINGS_MODULE` is None.
    module = settings.SETTINGS_MODULE or os.environ.get("DJANGO_SETTINGS_MODULE", "")
    configuration = os.environ.get("DJANGO_CONFIGURATION")
    return f"{module} ({configuration})" if configuration else module


def _as_in_toml(value: object) -> object:
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return list(value) if isinstance(value, tuple) else value
