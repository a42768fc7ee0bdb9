"""DescribeUserScramCredentials and AlterUserScramCredentials."""

from __future__ import annotations

from msgspec.structs import astuple

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, duplicates, fail, in_chunks, report
from flyq.kafka.session import Call
from flyq.kafka.tables import users as t
from flyq.model import errors as e
from flyq.model.limits import MAX_USER_NAME
from flyq.model.messages import security as s
from flyq.model.security import MIN_SCRAM_ITERATIONS, SCRAM_ITERATIONS, Operation, ResourceKind, ScramCredential
from flyq.security.authn.scram import salted_credential

_SHA_256 = 1
_ERRORS: Overrides = {**CLUSTER_ERRORS, e.InvalidName: Code.UNACCEPTABLE_CREDENTIAL}
_TWICE = "the request names this user more than once"
_NO_PASSWORD = "the user has no SCRAM-SHA-256 credential"


def _credential(call: Call, name: str) -> ScramCredential | None:
    user = call.broker.image.security.user(name)
    return None if user is None else user.scram


async def describe(call: Call, request: t.DescribeCredentialsRequest) -> t.DescribeCredentialsResponse:
    visible: dict[str, int] = {}
    after: str | None = ""
    while after is not None:
        page = await call.run(s.DescribeUsersRequest(after), s.DescribeUsersResponse)
        visible |= {user.name: scram.iterations for user in page.users if (scram := _credential(call, user.name))}
        after = page.next_page or None
    names = [user.name for user in request.users or ()] or list(visible)
    results, repeated = [t.DescribedUser(name) for name in dict.fromkeys(names)], duplicates(names)
    for result in results:
        if result.user in repeated:
            fail(result, Code.DUPLICATE_RESOURCE, _TWICE)
        elif result.user in visible:
            result.credential_infos = [t.CredentialInfo(_SHA_256, visible[result.user])]
        elif call.allows(Operation.DESCRIBE, ResourceKind.USER, result.user):
            fail(result, Code.RESOURCE_NOT_FOUND, _NO_PASSWORD)
        else:
            fail(result, Code.CLUSTER_AUTHORIZATION_FAILED, f"{call.peer.principal} may not describe this user")
    return t.DescribeCredentialsResponse(results=results)


async def alter(call: Call, request: t.AlterCredentialsRequest) -> t.AlterCredentialsResponse:
    async def run(changes: list[s.UserChange], timeout_ms: int) -> list[s.UserResult]:
        return (await call.run(s.AlterUsersRequest(changes, timeout_ms), s.AlterUsersResponse)).users

    items: list[t.Deletion | t.Upsertion] = [*request.deletions, *request.upsertions]
    results = {item.name: t.AlteredUser(item.name) for item in items}
    repeated, changes, retries = duplicates(item.name for item in items), [], []
    for item in items:
        refusal = (Code.DUPLICATE_RESOURCE, _TWICE) if item.name in repeated else _refusal(call, item)
        if refusal:
            fail(results[item.name], *refusal)
        elif isinstance(item, t.Deletion):
            # The user remains: deleting it would also delete its ACLs, which Kafka keeps.
            changes.append(s.UserChange(s.Change.ALTER, item.name))
        else:
            scram = s.Scram(*astuple(salted_credential(item.salted_password, item.salt, item.iterations)))
            new = call.broker.image.security.user(item.name) is None
            create = new and call.allows(Operation.CREATE, ResourceKind.USER, item.name)  # a denial must not reveal it
            changes.append(s.UserChange(s.Change.CREATE if create else s.Change.ALTER, item.name, scram))
    async for change, outcome in in_chunks(changes, run, s.UserResult):
        if outcome.error == e.UserExists.code:  # created concurrently
            retries.append(s.UserChange(s.Change.ALTER, change.name, change.scram))
        else:
            report(results[change.name], outcome, _ERRORS)
    async for change, outcome in in_chunks(retries, run, s.UserResult):
        report(results[change.name], outcome, _ERRORS)
    return t.AlterCredentialsResponse(0, list(results.values()))


def _refusal(call: Call, item: t.Deletion | t.Upsertion) -> tuple[Code, str] | None:
    if not 0 < len(item.name) <= MAX_USER_NAME:
        return Code.UNACCEPTABLE_CREDENTIAL, f"a user name must have 1 to {MAX_USER_NAME} characters"
    if item.mechanism != _SHA_256:
        return Code.UNSUPPORTED_SASL_MECHANISM, "only SCRAM-SHA-256 is supported"
    if isinstance(item, t.Deletion):
        missing = call.allows(Operation.ALTER, ResourceKind.USER, item.name) and not _credential(call, item.name)
        return (Code.RESOURCE_NOT_FOUND, _NO_PASSWORD) if missing else None
    if not MIN_SCRAM_ITERATIONS <= item.iterations <= SCRAM_ITERATIONS:
        return Code.UNACCEPTABLE_CREDENTIAL, f"iterations must be from {MIN_SCRAM_ITERATIONS} to {SCRAM_ITERATIONS}"
    if not 8 <= len(item.salt) <= 64 or len(item.salted_password) != 32:
        return Code.UNACCEPTABLE_CREDENTIAL, "the salt must have 8 to 64 bytes, and the salted password 32"
    return None


APIS = (
    api(
        50, "DescribeUserScramCredentials", (0, 0), 0,
        t.DescribeCredentialsRequest, t.DescribeCredentialsResponse, describe, errors=_ERRORS,
    ),
    api(51, "AlterUserScramCredentials", (0, 0), 0, t.AlterCredentialsRequest, t.AlterCredentialsResponse, alter),
)  # fmt: skip
