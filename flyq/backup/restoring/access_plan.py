"""Decides which users, tokens, ACLs and quotas a restore adds. No I/O."""

from __future__ import annotations

from msgspec.structs import astuple

from flyq.model.inputs.times import format_time_ms
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.messages.security import AclInfo
from flyq.model.security import EVERY_USER, Acl, Operation, ResourceKind


class AccessPlan:
    """Adds to `additions` what `target` lacks of `source`, for a restore by the user `principal`.

    `withhold` is for a cluster that once had all of that, where a missing user, token or ACL has been deleted. It
    leaves those out, with a warning for each.
    """

    def __init__(
        self,
        source: ClusterMetadata,
        target: ClusterMetadata,
        additions: ClusterMetadata,
        principal: str,
        *,
        withhold: bool,
    ) -> None:
        self._source, self._target, self._additions = source, target, additions
        self._withhold = withhold
        self._deleted = {name for name, time in target.revocations.items() if time > source.revocations.get(name, 0)}
        """The users that were deleted after the backup."""
        self.warnings: list[str] = []
        self._add_users()
        self._add_revocations()
        self._add_tokens()
        self._add_acls(principal)
        subjects = {quota.subject for quota in target.quotas}
        additions.quotas = [quota for quota in source.quotas if quota.subject not in subjects]
        self._warn_of_other_credentials()

    def _warn_of_other_credentials(self) -> None:
        """A restore deletes no credential, although the original cluster may have revoked it."""
        users, tokens = {user.name for user in self._source.users}, {token.token_id for token in self._source.tokens}
        others = [f"user {user.name}" for user in self._target.users if user.name not in users]
        others += [f"token {t.token_id} of user {t.user}" for t in self._target.tokens if t.token_id not in tokens]
        if others:
            self.warnings.append(f"this cluster keeps credentials that the backup lacks: {', '.join(others)}")

    def _report_withheld(self, entry: str) -> None:
        self.warnings.append(
            f"{entry} is skipped, because it was deleted after the backup; to restore it, pass --include-revoked"
        )

    def _add_users(self) -> None:
        users = {user.name: user for user in self._target.users}
        for user in self._source.users:
            if user.name not in users and self._withhold:
                self._report_withheld(f"user {user.name}")
            elif user.name not in users:
                self._additions.users.append(user)
            elif user != users[user.name]:
                self.warnings.append(f"user {user.name} already exists and keeps its current password")

    def _add_acls(self, principal: str) -> None:
        source, target = self._source, self._target
        present = set(map(astuple, target.acls))
        # Add the deny ACLs first, so that an interrupted restore never grants more than a complete one.
        for acl in sorted(source.acls, key=lambda acl: acl.allow):
            if target.acls_enforced and _locks_out(acl, principal):
                self.warnings.append(f"the ACL `{acl_text(acl)}` is skipped because it would lock you out")
            elif astuple(acl) in present:
                continue
            elif self._withhold:
                self._report_withheld(f"the ACL `{acl_text(acl)}`")
            else:
                self._additions.acls.append(acl)

    def _add_revocations(self) -> None:
        source, target, additions = self._source, self._target, self._additions
        in_source, in_target = {user.name for user in source.users}, {user.name for user in target.users}
        # The original cluster may have deleted these users, and forgotten that.
        times = dict.fromkeys(sorted(in_target - in_source), source.forgotten_ms) | source.revocations
        additions.revocations = {name: time for name, time in times.items() if time > target.revocations.get(name, 0)}
        if source.forgotten_ms > target.forgotten_ms:
            additions.forgotten_ms = source.forgotten_ms
        for name in sorted(in_target & additions.revocations.keys()):
            self.warnings.append(
                f"user {name} already exists; as in the original cluster, its certificates and OAuth tokens from "
                f"before {format_time_ms(times[name])} will be refused"
            )

    def _add_tokens(self) -> None:
        """Add the missing tokens, except those of a user that was deleted and created again since the backup."""
        source, target, additions = self._source, self._target, self._additions
        returning = {user.name for user in additions.users}
        for name in sorted(self._deleted & returning):
            self.warnings.append(
                f"user {name} was deleted after the backup, and returns with its old password and tokens; its old "
                "certificates and OAuth tokens stay revoked"
            )
        recreated = self._deleted & {user.name for user in target.users}
        present = {token.token_id for token in target.tokens}
        missing = [token for token in source.tokens if token.token_id not in present]
        for token in (token for token in missing if token.user not in recreated):
            if self._withhold:
                self._report_withheld(f"token {token.token_id} of user {token.user}")
            else:
                additions.tokens.append(token)
        for name in sorted(recreated & {token.user for token in missing}):
            self.warnings.append(f"the tokens of user {name} are skipped, because it was deleted after the backup")


def has_restored_access(source: ClusterMetadata, target: ClusterMetadata, backup_id: str) -> bool:
    """Whether `target` has finished a restore of the backup with its credentials, which precede opening the topics."""
    topics = [topic for topic in target.topics if topic.restored_from == backup_id]
    if not topics or any(topic.incomplete for topic in topics):
        return False
    # Only a restore gives two clusters the same salted password or token id.
    users, tokens = {user.name: user for user in target.users}, {token.token_id for token in target.tokens}
    has_password = any(user == users.get(user.name) for user in source.users if user.scram or user.scram_sha512)
    return has_password or any(token.token_id in tokens for token in source.tokens)


def acl_text(acl: AclInfo) -> str:
    return str(Acl(*astuple(acl)))


def describe_access(additions: ClusterMetadata) -> list[str]:
    """Name each credential and grant, without any secret."""
    return [
        *(f"user {u.name}{' with its password' if u.scram or u.scram_sha512 else ''}" for u in additions.users),
        *(f"token {token.token_id} of user {token.user}" for token in additions.tokens),
        *(f"ACL `{acl_text(acl)}`" for acl in additions.acls),
    ]


def _locks_out(acl: AclInfo, principal: str) -> bool:
    return (
        not acl.allow
        and acl.principal in (principal, EVERY_USER)
        and acl.resource_kind in (ResourceKind.ALL, ResourceKind.CLUSTER)
        and acl.operation in (Operation.ALL, Operation.ALTER)
    )
