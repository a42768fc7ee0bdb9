"""Tokens from a function and from an OAuth provider."""

import asyncio
import json
import threading

import pytest

import flyq
from flyq.client.credentials import token_endpoint
from flyq.client.credentials.login import Login
from flyq.client.credentials.refused_tokens import RefusedTokens
from flyq.client.credentials.token_endpoint import RETRY_SECONDS, TokenEndpoint, parse_response
from flyq.client.credentials.tokens import CalledToken
from flyq.errors import AuthenticationFailed, BrokerBusy, BrokerUnreachable, UsageError
from flyq.host.reloading import Loaded, Reloading
from flyq.model.messages.authenticate import MISSING_KEY
from tests.support.security.issuer import TOKEN_PATH, Issuer, Response, encode_segment
from tests.support.timeouts import HANG_SECONDS

CLIENT, SECRET = "shop: é", "a+b %/:ü"
URL = "https://127.0.0.1/token"


class Provider:
    """An issuer, and an endpoint whose clock the test sets."""

    def __init__(self, issuer):
        self.issuer, self.now = issuer, 0.0
        secret = Reloading.constant(SECRET)
        self.endpoint = TokenEndpoint(issuer.token_url, CLIENT, secret, "read write", clock=lambda: self.now)

    async def get(self, now=None):
        self.now = self.now if now is None else now
        return await self.endpoint.get(HANG_SECONDS)


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setattr(token_endpoint, "REQUEST_SECONDS", HANG_SECONDS)
    with Issuer({CLIENT: SECRET}, lifetime=100) as issuer:
        yield Provider(issuer)


async def test_one_request_serves_all_loops_for_half_the_lifetime(provider, monkeypatch):
    for name in ("HTTP_PROXY", "HTTPS_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")  # loopback is reached directly
    other_loop = asyncio.to_thread(lambda: asyncio.run(provider.get()))
    tokens = [*await asyncio.gather(other_loop, provider.get(), provider.get()), await provider.get(49)]
    assert tokens == provider.issuer.issued * 4
    [request] = provider.issuer.requests
    assert request.form == {"grant_type": "client_credentials", "scope": "read write"}
    assert await provider.get(50) == provider.issuer.issued[1]
    provider.endpoint.discard(tokens[0])
    assert await provider.get() == provider.issuer.issued[1]
    provider.endpoint.discard(provider.issuer.issued[1])
    assert await provider.get() == provider.issuer.issued[2]


async def test_an_outage_is_retriable_once_the_cached_token_has_expired(provider):
    token = await provider.get()
    with provider.issuer.outage():
        assert [await provider.get(99.5) for _ in range(3)] == [token] * 3
        with pytest.raises(BrokerUnreachable, match=r"cannot obtain a token: .*temporarily_unavailable"):
            await provider.get(100)
    assert provider.issuer.count(TOKEN_PATH) == 2
    assert await provider.get(100 + RETRY_SECONDS) != token


async def test_a_staged_client_secret_is_used_once_the_provider_has_it(provider, tmp_path):
    (file := tmp_path / "secret").write_text("next")
    endpoint = TokenEndpoint(provider.issuer.token_url, CLIENT, Reloading([str(file)], file.read_text, Loaded(SECRET)))
    endpoint.discard(await endpoint.get(HANG_SECONDS))
    provider.issuer.clients[CLIENT] = "next"
    assert await endpoint.get(HANG_SECONDS) == provider.issuer.issued[1]


async def test_refused_client_credentials(provider):
    provider.issuer.clients.clear()
    with pytest.raises(AuthenticationFailed, match="refused the client credentials: invalid_client: unknown client"):
        await provider.get()


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (Response(307, headers={"Location": "/elsewhere"}), "redirects are not followed"),
        (Response(200, b" " * (2**20 + 1)), "larger than 1 MiB"),
        (Response(200, b"<html>"), "has no access_token"),
        (Response(200, {"access_token": "a\r\nb"}), "invalid character"),
        (Response(403, b"<html>"), "HTTP status 403"),
        (Response(400, {"error": "temporarily_unavailable"}), "temporarily_unavailable"),
        (Response(400, {"errorCode": "server_error"}), "server_error"),
        (Response(403, {"message": "Forbidden"}), "HTTP status 403"),
        (Response(403, {"errorCode": "E0000047", "errorSummary": "Too many"}), "Too many"),
        (Response(403, {"errors": [{"message": "blocked by the proxy"}]}), "blocked by the proxy"),
        (Response(200, {"errorMessage": "Task timed out"}), "Task timed out"),
        (Response(429, {"errorCode": "E0000047", "errorSummary": "Too many"}), "E0000047: Too many"),
    ],
)
async def test_unusable_responses_are_retriable(provider, response, message):
    provider.issuer.routes[TOKEN_PATH] = lambda _: response
    with pytest.raises(BrokerUnreachable, match=message):
        await provider.get()
    assert len(provider.issuer.requests) == 1


@pytest.mark.parametrize("status", [200, 400, 403])
def test_a_refusal_in_the_providers_own_fields(status):
    okta = {"errorCode": "invalid_client", "errorSummary": "Invalid value.", "errorId": "oae", "errorCauses": []}
    with pytest.raises(AuthenticationFailed, match=r"invalid_client: Invalid value\.$"):
        parse_response(URL, status, json.dumps(okta).encode(), SECRET)


def test_an_error_field_beside_a_token_is_no_refusal():
    assert parse_response(URL, 200, b'{"access_token": "a", "errorCode": "0"}', SECRET)[0] == "a"


@pytest.mark.parametrize("secret", ["c2h+cA==", SECRET])
@pytest.mark.parametrize("decodes", [True, False])
@pytest.mark.parametrize("encode_first", [True, False])
async def test_the_encoding_that_the_provider_accepts_is_kept(provider, secret, decodes, encode_first):
    issuer = provider.issuer
    issuer.clients, issuer.decodes_credentials = {"shop": secret}, decodes
    endpoint = TokenEndpoint(issuer.token_url, "shop", Reloading.constant(secret), encode_first=encode_first)
    for _ in range(2):
        endpoint.discard(await endpoint.get(HANG_SECONDS))
    assert (len(issuer.issued), len(issuer.requests)) == (2, 2 + (decodes != encode_first))


@pytest.mark.parametrize(
    ("secret", "statuses", "kind", "message"),
    [
        ("z", [401], AuthenticationFailed, "e401$"),
        ("z=", [401, 401], AuthenticationFailed, "^[^;]*e401$"),
        ("z=", [401, 400], AuthenticationFailed, "e401; with their other encoding, .*e400$"),
        ("z=", [503], BrokerUnreachable, "e503"),
        ("z=", [401, 500], BrokerUnreachable, "e500"),
        ("z%", [401, 500], AuthenticationFailed, "e401$"),
    ],
)
async def test_neither_encoding_gives_a_token(provider, secret, statuses, kind, message):
    responses = (Response(status, {"error": f"e{status}"}) for status in statuses)
    provider.issuer.routes[TOKEN_PATH] = lambda _: next(responses)
    with pytest.raises(kind, match=message):
        await TokenEndpoint(provider.issuer.token_url, "shop", Reloading.constant(secret)).get(HANG_SECONDS)
    assert len(provider.issuer.requests) == len(statuses)


async def test_a_server_error_for_the_encoding_that_has_worked_is_an_outage(provider):
    responses = iter([Response(401), Response(200, {"access_token": "a"}), Response(500), Response(401)])
    provider.issuer.routes[TOKEN_PATH] = lambda _: next(responses)
    endpoint = TokenEndpoint(provider.issuer.token_url, "shop", Reloading.constant("z%"))
    endpoint.discard(await endpoint.get(HANG_SECONDS))
    with pytest.raises(BrokerUnreachable, match="500"):
        await endpoint.get(HANG_SECONDS)


@pytest.mark.parametrize("origin", ["argument", "file", "variable"])
async def test_further_parameters(provider, origin, tmp_path, monkeypatch):
    value = expected = {"audience": "https://a/b", "c": "é &+"}
    (file := tmp_path / "client.toml").touch()
    if origin == "file":
        file.write_text('[client]\ntoken_parameters = { audience = "https://a/b", c = "é &+" }')
    elif origin == "variable":
        monkeypatch.setenv("FLYQ_CLIENT__TOKEN_PARAMETERS", "audience=https://a/b&c=é+%26%2B\n")
    if origin != "argument":
        value = flyq.connection_settings(file)["token_parameters"]
    await Login(CLIENT, SECRET, token_url=provider.issuer.token_url, token_parameters=value).tokens.get(HANG_SECONDS)
    assert provider.issuer.requests[0].form == {"grant_type": "client_credentials", **expected}


class Broker:
    """Refuses the first `refused` tokens of the issuer, and is busy for the others if `is_busy`."""

    def __init__(self, issuer):
        self.issued, self.refused, self.is_busy = issuer.issued, 0, False
        self.now, self.details = 0, {}
        self.tokens = RefusedTokens(Login(CLIENT, SECRET, token_url=issuer.token_url).tokens, lambda: self.now)

    async def log_in(self, after=None):
        async def attempt(token):
            await (after or asyncio.sleep(0))
            if token in self.issued[: self.refused]:
                raise AuthenticationFailed(f"token {self.issued.index(token)}", self.details)
            if self.is_busy:
                raise BrokerBusy

        await self.tokens.log_in(attempt, HANG_SECONDS)


async def test_all_connections_share_one_replacement_of_a_refused_token(provider):
    broker = Broker(provider.issuer)
    await broker.log_in()
    for broker.refused in (1, 2):
        first = asyncio.create_task(broker.log_in())
        await asyncio.gather(broker.log_in(), broker.log_in(after=first))
        assert len(broker.issued) == broker.refused + 1


async def test_the_refusal_of_a_first_token_or_of_a_replacement_counts(provider):
    broker = Broker(provider.issuer)
    broker.refused = 1
    with pytest.raises(AuthenticationFailed, match="token 0"):
        await broker.log_in()
    await broker.log_in()
    broker.refused, broker.is_busy = 2, True
    with pytest.raises(BrokerBusy):
        await broker.log_in()
    broker.refused = 3
    with pytest.raises(AuthenticationFailed, match="token 2"):
        await broker.log_in()
    assert len(broker.issued) == 3


async def test_a_missing_key_is_an_outage_for_a_minute_and_costs_few_tokens(provider):
    broker = Broker(provider.issuer)
    broker.refused, broker.details = 1, {MISSING_KEY: True}
    with pytest.raises(AuthenticationFailed):
        await broker.log_in()
    await broker.log_in()
    broker.refused = 100
    for broker.now in range(60):
        with pytest.raises(BrokerUnreachable):
            await broker.log_in()
    broker.now = 60
    with pytest.raises(AuthenticationFailed):
        await broker.log_in()
    assert len(broker.issued) == 8


async def test_a_silent_provider_is_given_up(provider, monkeypatch):
    monkeypatch.setattr(token_endpoint, "REQUEST_SECONDS", 0.05)
    released = threading.Event()
    provider.issuer.routes[TOKEN_PATH] = lambda _: released.wait() and Response(500)
    try:
        with pytest.raises(BrokerUnreachable, match="took longer than"):
            await provider.get()
    finally:
        released.set()


def test_a_secret_that_the_provider_repeats_is_masked():
    body = json.dumps({"error": "invalid_client", "error_description": f"{SECRET} is wrong"}).encode()
    with pytest.raises(AuthenticationFailed, match=r"invalid_client: \*\*\* is wrong"):
        parse_response(URL, 400, body, SECRET)


@pytest.mark.parametrize(
    ("expires_in", "claims", "seconds"),
    [(30, b"", 30), ("3599", b"", 3599), (None, b'{"iat": 5, "exp": 25}', 20), (-1, b"[]", 60), ("inf", b"{}", 60)],
)
def test_the_lifetime(expires_in, claims, seconds):
    token = f"a.{encode_segment(claims)}.c"
    body = json.dumps({"access_token": token, "expires_in": expires_in}).encode()
    assert parse_response(URL, 200, body, SECRET) == (token, seconds)


async def test_a_plain_function_runs_in_a_thread_and_a_coroutine_in_the_first_loop():
    assert await CalledToken(lambda: f"{threading.current_thread().name}\n").get(HANG_SECONDS) == "flyq-token"

    async def token():
        return str(id(asyncio.get_running_loop()))

    source = CalledToken(token)
    assert await source.get(HANG_SECONDS) == await token()
    assert await asyncio.to_thread(lambda: asyncio.run(source.get(HANG_SECONDS))) == await token()


@pytest.mark.parametrize(
    ("outcome", "kind", "message"),
    [
        (OSError("down"), BrokerUnreachable, "raised OSError: down"),
        (SystemExit(), BrokerUnreachable, "raised SystemExit$"),
        (AuthenticationFailed("disabled"), AuthenticationFailed, "disabled"),
        ({"access_token": "a"}, BrokerUnreachable, "must return str, not dict"),
        ("", BrokerUnreachable, "is empty"),
    ],
)
async def test_a_failing_function(outcome, kind, message):
    def token():
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    with pytest.raises(kind, match=message):
        await CalledToken(token).get(HANG_SECONDS)


async def test_a_function_that_hangs_is_not_called_again():
    released, calls = threading.Event(), []
    source = CalledToken(lambda: calls.append(None) or (released.wait() and "token"))
    for _ in range(3):
        with pytest.raises(BrokerUnreachable, match="did not return"):
            await source.get(0.01)
    waiting = asyncio.ensure_future(source.get(HANG_SECONDS))
    await asyncio.sleep(0)
    released.set()
    assert (await waiting, len(calls)) == ("token", 1)


async def test_a_hung_call_is_replaced_after_ever_longer_times(monkeypatch):
    released, hanging, now = threading.Event(), threading.Semaphore(0), 0
    monkeypatch.setattr("flyq.host.concurrency.shared_call.boot_time", lambda: now)
    source = CalledToken(lambda: "new" if now >= 89 else hanging.release() or (released.wait() and "late"))
    for now in (0, 30, 89):
        with pytest.raises(BrokerUnreachable, match="did not return"):
            await source.get(0.05)
        assert now == 89 or hanging.acquire(timeout=HANG_SECONDS)
    now = 90
    assert await source.get(60) == "new"
    released.set()


@pytest.mark.parametrize("connect", [flyq.connect, flyq.sync.connect])
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"token": "a", "token_file": "b"}, "only one of"),
        ({"token_file": "a", "user": "b", "password": "c"}, "either both user and password"),
        ({"token_url": URL}, "needs the OAuth client's ID"),
        ({"token_scope": "a"}, "needs token_url"),
        ({"token_url": "http://sso.invalid/token", "user": "a", "password": "b"}, "token_url must start with https"),
        ({"token_parameters": {"a": "b"}}, "needs token_url"),
        *(
            ({"token_url": URL, "user": "a", "password": "b", "token_parameters": value}, "token_parameters.* must")
            for value in ("flyq", "a=%ff", '{a = "b"}', {"a": 1}, {"": "b"}, ["a=b"], {"scope": "a"}, "grant_type=a")
        ),
        ({"token": 5}, "token must be"),
    ],
)
def test_invalid_arguments(connect, arguments, message):
    with pytest.raises(UsageError, match=message):
        connect("localhost", **arguments)
