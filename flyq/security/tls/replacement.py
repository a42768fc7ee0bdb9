"""The steps that replace a cluster's CA, and the conditions for each. No I/O.

`trust` adds a new CA to the trusted ones, `switch` makes it the issuer, and `finish` removes the old CA. Brokers that
are one step apart accept each other, so a step may begin once every broker has completed the one before.
"""

from __future__ import annotations

import datetime
import secrets
from collections.abc import Sequence
from typing import Literal, NamedTuple

from flyq.model.errors import ConfigError, UsageError
from flyq.model.messages.broker import CertificateInfo
from flyq.security.tls.certificates import KeyPair, create_authority, split_bundle, subjects

Step = Literal["trust", "switch", "finish"]


class Authority(NamedTuple):
    """A cluster's CA as PEM data.

    Attributes:
        trusted: The trusted certificates, beginning with the issuer's.
        key: The issuer's key, or empty if it is not available. No step needs the old key.
        pending: During a replacement, the old and the new CA's certificates and, until `switch`, the new key.
    """

    trusted: bytes
    key: bytes
    pending: bytes = b""

    @property
    def issuer(self) -> KeyPair:
        return KeyPair(self.trusted, self.key)

    @property
    def old_and_new(self) -> tuple[str, str]:
        """The subjects of the two CAs of a replacement."""
        names = subjects(self.pending)
        if len(names) != 2:
            raise ConfigError("the record of the CA replacement is damaged: it must have two certificates")
        return names[0], names[1]

    @property
    def new_certificate(self) -> bytes:
        """The certificate of the new CA during a replacement, and otherwise the issuer's."""
        return split_bundle(self.pending)[1] if self.pending else split_bundle(self.trusted)[0]

    @property
    def step(self) -> Step:
        """The last step that was taken."""
        if not self.pending:
            return "finish"
        return "switch" if subjects(self.trusted)[0] == self.old_and_new[1] else "trust"

    @property
    def has_foreign_key(self) -> bool:
        """Whether `switch` would discard the key of a CA that was not created for this cluster."""
        return self.step == "trust" and len({*map(_common_name, self.old_and_new)}) > 1 and self.key not in self.pending

    def without_keys(self) -> Authority:
        return Authority(self.trusted, b"", b"".join(split_bundle(self.pending)))


def unfinished(trusted: bytes) -> bytes:
    """Return `Authority.pending`, without a key, if the trusted CAs show that a replacement is in progress."""
    blocks = {name: block for block in split_bundle(trusted) for name in subjects(block)}
    issuer = _common_name(subjects(trusted)[0])
    own = sorted(name for name in blocks if issuer.startswith("FlyQ ") and _common_name(name) == issuer)
    return blocks[own[0]] + blocks[own[1]] if len(own) == 2 else b""


def take_step(authority: Authority, step: Step, cluster_id: str, now: datetime.datetime) -> Authority:
    """Return the CA after `step`, which may be a repetition. Raises `UsageError` if it is out of order."""
    trusted, key, pending = authority
    if (authority.step, step) in (("finish", "switch"), ("trust", "finish"), ("switch", "trust")):
        due = {"finish": "trust", "trust": "switch", "switch": "finish"}[authority.step]
        raise UsageError(f"the next step is `{due}`, not `{step}`; nothing was changed")
    if step == "finish":
        return Authority(_without(trusted, authority.old_and_new[0]), key) if pending else authority
    certificates = authority.without_keys().pending
    new_key = pending.rpartition(b"-----END CERTIFICATE-----")[2].lstrip()
    others = _without(trusted, authority.old_and_new[1]) if pending else b"".join(split_bundle(trusted))
    if step == "switch":
        if authority.step == "trust" and not new_key:
            raise UsageError("the new CA's key was lost; run `trust` again, which creates another CA")
        return Authority(split_bundle(pending)[1] + others, new_key or key, certificates)
    if not new_key:
        # TLS libraries find an issuer by its subject, so the two CAs must have different ones. They sort by age.
        new = create_authority(cluster_id, now, unit=f"{now:%Y-%m-%d %H:%M:%S} {secrets.token_hex(4)}")
        pending = split_bundle(trusted)[0] + new.certificate + new.key
    return Authority(others + split_bundle(pending)[1], key, pending)


def follow(bundle: bytes, before: Authority, after: Authority) -> bytes:
    """Apply a step to another file of trusted CAs, if it has the old CA. Unrelated CAs remain."""
    replacing = after if after.pending else before
    if not replacing.pending or replacing.old_and_new[0] not in subjects(bundle):
        return bundle
    old, new = replacing.old_and_new
    if before.pending:  # `trust` may have exchanged the new CA
        bundle = _without(bundle, before.old_and_new[1])
    both = _without(bundle, new) + split_bundle(replacing.pending)[1]
    return both if after.pending else _without(both, old)


def reason_behind(authority: Authority, certificates: Sequence[CertificateInfo]) -> str:
    """Return why a broker with these certificates has not completed the last step, or ""."""
    for info in certificates:
        if info.problem:
            return f"cannot use its TLS files: {info.problem}"
    for info in certificates:
        setting = "peer.authority" if info.use == "peer" else "client_authority"
        if authority.pending:
            old, new = authority.old_and_new
            if old in info.trusted and new not in info.trusted:
                return f"does not have the new CA in its {setting} file"
            if authority.step == "switch" and info.use != "authority" and info.issuer == old:
                return f"still presents a {info.use} certificate from the old CA"
        elif stale := [name for name in info.trusted if _is_predecessor(name, authority)]:
            return f"still has {stale[0]} in its {setting} file"
    return ""


def _is_predecessor(subject: str, authority: Authority) -> bool:
    current = subjects(authority.trusted)
    return subject not in current and _common_name(subject) == _common_name(current[0])


def _common_name(subject: str) -> str:
    """All CAs that FlyQ creates for one cluster have the same common name, which ends their subjects."""
    return subject.rpartition("CN=")[2]


def _without(bundle: bytes, subject: str) -> bytes:
    return b"".join(block for block in split_bundle(bundle) if subjects(block) != [subject])
