"""The values of the settings that should be equal on all brokers, in the form in which they are compared."""

from __future__ import annotations

from flyq.app.config import KEYS, BrokerConfig, is_path

_CLUSTER_ID = "broker.cluster_id"
"""It cannot differ between members, but a broker that was standalone has it only in its data directory."""
_SET = "set"
_NOT_SET = "not set"


def compared_settings(config: BrokerConfig) -> dict[str, str]:
    """Return those settings as text, by `section.key`.

    Brokers of different releases compare the texts, so their form must not change. The running broker adds the `log`
    settings, because it can remember omitted ones. `oauth` sections are compared by issuer instead; see `OAuthInfo`.
    """
    values = {}
    for key, definition in KEYS.items():
        section, _, field = key.partition(".")
        if definition.agreement.should_be_equal and section != "log" and key != _CLUSTER_ID:
            value = getattr(getattr(config, section), field)
            values[key] = _presence(value) if is_path(key) else _text(value)
    for listener in config.additional_listeners():
        values[f"listeners.{listener.name}.tls"] = _text(listener.tls is not None)
        if listener.tls is not None:
            values[f"listeners.{listener.name}.client_authority"] = _presence(listener.tls.client_authority)
    return values


def _presence(path: str) -> str:
    """Each broker can keep its files in another place."""
    return _SET if path else _NOT_SET


def _text(value: object) -> str:
    if value is None:
        return _NOT_SET
    if isinstance(value, bool):
        return str(value).lower()
    return ", ".join(value) if isinstance(value, tuple) else str(value)
