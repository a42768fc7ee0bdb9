"""Advice about connection settings, in terms of the way in which the client was configured."""

from __future__ import annotations

from typing import NamedTuple


class Advice(NamedTuple):
    """How to enable TLS, trust the cluster's CA, and log in."""

    tls: str
    authority: str
    login: str
    tls_origin: str = ""
    """Where TLS was turned on, if that is not where the address was given. It ends the message of a TLS failure."""

    def for_unknown_authority(self, file: str) -> str:
        """Return the fix for a broker's certificate from an untrusted CA. `file` is the client's CA file, if any."""
        if not file:
            return self.authority
        return (
            f"{file} lacks the CA of the broker's certificate: if the cluster's CA was replaced, update this file; "
            "otherwise check that the file and the address belong to the same cluster"
        )

    def reword(self, message: str, other: Advice) -> str:
        """Replace this advice in a message with the `other` one."""
        for old, new in zip(self, other, strict=True):
            message = message.replace(old, new)
        return message


PYTHON = Advice(
    tls="pass ssl=True or ssl='authority.pem' to connect()",
    authority="pass the cluster's CA file as ssl= to connect()",
    login="pass user= and password=, or token=, to connect()",
)
COMMAND = Advice(
    tls="pass --config client.toml, or set FLYQ_CLIENT__TLS=true or FLYQ_CLIENT__AUTHORITY",
    authority="name the cluster's CA file in client.authority or FLYQ_CLIENT__AUTHORITY",
    login="pass --config client.toml, or set FLYQ_CLIENT__USER and FLYQ_CLIENT__PASSWORD",
)
DJANGO = Advice(
    tls="set TLS or AUTHORITY in FLYQ_CONNECTION",
    authority="name the cluster's CA file as AUTHORITY in FLYQ_CONNECTION",
    login="set USER and PASSWORD, or TOKEN, in FLYQ_CONNECTION",
)
