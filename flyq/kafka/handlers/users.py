"""DescribeUserScramCredentials and AlterUserScramCredentials."""

from __future__ import annotations

from msgspec.structs import astuple, replace

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides
from flyq.kafka.handlers.admin_common import CLUSTER_ERRORS, duplicates, fail, in_chunks, report
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import users as t
from flyq.model import errors as e
from flyq.model.limits import MAX_SCRAM_SALT, MAX_USER_NAME
from flyq.model.messages import security as s
from flyq.model.messages.kafka_admin import KafkaUserChange
from flyq.model.security import MIN_SCRAM_ITERATIONS, SCRAM_ITERATIONS, Operation, ResourceKind, ScramHash, User
from flyq.security.authn.scram import salted_credential

_MECHANISMS = {1: ScramHash.SHA_256, 2: ScramHash.SHA_512}
_ERRORS: Overrides = {**CLUSTER_ERRORS, e.InvalidName: Code.UNACCEPTABLE_CREDENTIAL}
_DUPLICATE_MESSAGE = "the request names this user more than once"


def _iterations(call: Call, name: str) -> dict[int, int]:
    """Return the iteration count of each of the user's SCRAM credentials, by Kafka's mechanism code."""
    user = call.broker.image.security.user(name) or User(name)
    return {code: scram.iterations for code, algorithm in _MECHANISMS.items() if (scram := user.credential(algorithm))}


async def describe(call: Call, request: t.DescribeCredentialsRequest) -> t.DescribeCredentialsResponse:
    visible: dict[str, dict[int, int]] = {}
    after: str | None = ""
    while after is not None:
        page = await run_service(call, s.DescribeUsersRequest(after), s.DescribeUsersResponse)
        visible |= {user.name: found for user in page.users if (found := _iterations(call, user.name))}
        after = page.next_page or None
    names = [user.name for user in request.users or ()] or list(visible)
    results, repeated = [t.DescribedUser(name) for name in dict.fromkeys(names)], duplicates(names)
    for result in results:
        if result.user in repeated:
            fail(result, Code.DUPLICATE_RESOURCE, _DUPLICATE_MESSAGE)
        elif result.user in visible:
            result.credential_infos = [t.CredentialInfo(*info) for info in visible[result.user].items()]
        elif call.allows(Operation.DESCRIBE, ResourceKind.USER, result.user):
            fail(result, Code.RESOURCE_NOT_FOUND, "the user has no SCRAM credential")
        else:
            fail(result, Code.CLUSTER_AUTHORIZATION_FAILED, f"{call.peer.principal} may not describe this user")
    return t.DescribeCredentialsResponse(results=results)


async def alter(call: Call, request: t.AlterCredentialsRequest) -> t.AlterCredentialsResponse:
    async def run(changes: list[s.UserChange], timeout_ms: int) -> list[s.UserResult]:
        return (await run_service(call, s.AlterUsersRequest(changes, timeout_ms), s.AlterUsersResponse)).users

    items: list[t.Deletion | t.Upsertion] = [*request.deletions, *request.upsertions]
    results = {item.name: t.AlteredUser(item.name) for item in items}
    repeated, changes, retries = duplicates(item.name for item in items), [], []
    for item in items:
        refusal = (Code.DUPLICATE_RESOURCE, _DUPLICATE_MESSAGE) if item.name in repeated else _refusal(call, item)
        if refusal:
            fail(results[item.name], *refusal)
        else:
            changes.append(_change(call, item))
    async for change, outcome in in_chunks(changes, run, s.UserResult):
        if outcome.error == e.UserExists.code:  # another request created the user in the meantime
            retries.append(replace(change, change=s.Change.ALTER))
        else:
            report(results[change.name], outcome, _ERRORS)
    async for change, outcome in in_chunks(retries, run, s.UserResult):
        report(results[change.name], outcome, _ERRORS)
    return t.AlterCredentialsResponse(0, list(results.values()))


def _change(call: Call, item: t.Deletion | t.Upsertion) -> s.UserChange:
    # Deleting a credential keeps the user: deleting the user would also delete its ACLs, which Kafka keeps.
    algorithm = _MECHANISMS[item.mechanism]
    change = KafkaUserChange(s.Change.ALTER, item.name, only=algorithm)  # change only this algorithm's credential
    if isinstance(item, t.Upsertion):
        fields = astuple(salted_credential(item.salted_password, item.salt, item.iterations, algorithm))
        if algorithm is ScramHash.SHA_256:
            change.scram = s.Scram(*fields)
        else:
            change.scram_sha512 = s.ScramSha512(*fields)
        new = call.broker.image.security.user(item.name) is None
        # If the client may not create this user, the change stays an ALTER: a refused CREATE would reveal that the
        # user does not exist.
        if new and call.allows(Operation.CREATE, ResourceKind.USER, item.name):
            change.change = s.Change.CREATE
    return change


def _refusal(call: Call, item: t.Deletion | t.Upsertion) -> tuple[Code, str] | None:
    if not 0 < len(item.name) <= MAX_USER_NAME:
        return Code.UNACCEPTABLE_CREDENTIAL, f"a user name must have 1 to {MAX_USER_NAME} characters"
    if (algorithm := _MECHANISMS.get(item.mechanism)) is None:
        return Code.UNSUPPORTED_SASL_MECHANISM, "the mechanism must be SCRAM-SHA-256 or SCRAM-SHA-512"
    if isinstance(item, t.Deletion):
        missing = item.mechanism not in _iterations(call, item.name)
        if missing and call.allows(Operation.ALTER, ResourceKind.USER, item.name):
            return Code.RESOURCE_NOT_FOUND, f"the user has no {algorithm.mechanism} credential"
        return None
    if not MIN_SCRAM_ITERATIONS <= item.iterations <= SCRAM_ITERATIONS:
        return Code.UNACCEPTABLE_CREDENTIAL, f"iterations must be from {MIN_SCRAM_ITERATIONS} to {SCRAM_ITERATIONS}"
    if len(item.salt) > MAX_SCRAM_SALT or len(item.salted_password) != algorithm.size:
        return (
            Code.UNACCEPTABLE_CREDENTIAL,
            f"the salt can have at most {MAX_SCRAM_SALT} bytes, and the salted password must have {algorithm.size}",
        )
    return None


APIS = (
    api(
        50, "DescribeUserScramCredentials", (0, 0), 0,
        t.DescribeCredentialsRequest, t.DescribeCredentialsResponse, describe, errors=_ERRORS,
    ),
    api(51, "AlterUserScramCredentials", (0, 0), 0, t.AlterCredentialsRequest, t.AlterCredentialsResponse, alter),
)  # fmt: skip
