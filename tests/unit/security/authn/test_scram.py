"""SCRAM against the test vector of RFC 7677, and against forged messages from either side."""

from __future__ import annotations

import base64
import dataclasses

import msgspec
import pytest

from flyq.model.errors import AuthenticationFailed, UsageError
from flyq.model.security import ScramCredential
from flyq.security.authn.scram import MAX_MESSAGE, ChannelBinding, ScramClient, ScramServer, make_credential, saslprep

SALT = base64.b64decode("W22ZaJ0SNY7soEsUEjb6gQ==")
USERS = {"user": make_credential("pencil", SALT, 4096)}
SECRET = b"of the cluster"
CLIENT_NONCE, SERVER_NONCE = "rOprNGfwEbeRWgbNEkqO", "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
TLS = ChannelBinding("tls-exporter", b"\x01" * 32)
FIRST = b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO"


@dataclasses.dataclass
class Login:
    """Both sides of one login, and their messages."""

    client: ScramClient
    server: ScramServer

    def run(self) -> str:
        self.client.check(self.server.final(self.client.final(self.server.first(self.client.first()))))
        return self.server.user


def lookup(users):
    return lambda name: [users[name]] if name in users else []


def login(
    user: str = "user",
    password: str = "pencil",
    at_client: ChannelBinding | None = None,
    at_server: ChannelBinding | None = None,
) -> Login:
    return Login(
        ScramClient(user, password, CLIENT_NONCE, at_client),
        ScramServer(lookup(USERS), SECRET, SERVER_NONCE, at_server),
    )


def test_the_vector_of_rfc_7677() -> None:
    both = login()
    assert both.client.first() == FIRST
    challenge = both.server.first(FIRST)
    assert challenge == (b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096")
    proof = both.client.final(challenge)
    assert proof == (
        b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    )
    verdict = both.server.final(proof)
    assert verdict == b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    both.client.check(verdict)
    assert both.server.user == "user"


def test_a_wrong_password_and_an_unknown_user_get_the_same_response() -> None:
    words = []
    for user, password in (("user", "pen"), ("nobody", "pencil")):
        with pytest.raises(AuthenticationFailed) as refused:
            login(user, password).run()
        words.append(refused.value.message)
    assert words[0] == words[1]


def test_the_salt_of_an_unknown_user_is_always_the_same_and_only_its_own() -> None:
    def salt(user: str, secret: bytes = SECRET) -> str:
        response = ScramServer(lookup(USERS), secret, SERVER_NONCE).first(ScramClient(user, "x", CLIENT_NONCE).first())
        return response.decode().split(",")[1]

    assert salt("nobody") == salt("nobody")
    assert len({salt("nobody"), salt("somebody"), salt("nobody", b"another cluster"), salt("user")}) == 4
    assert len(salt("nobody")) == len(salt("user"))


def test_logins_are_bound_to_their_tls_connection() -> None:
    assert login(at_client=TLS, at_server=TLS).run() == "user"
    with pytest.raises(AuthenticationFailed, match="channel binding mismatch"):
        login(at_client=TLS, at_server=TLS._replace(data=b"\x02" * 32)).run()
    with pytest.raises(AuthenticationFailed, match="not supported; available: none"):
        login(at_client=TLS).run()
    with pytest.raises(AuthenticationFailed, match="available: tls-exporter"):
        login(at_client=TLS._replace(name="tls-unique"), at_server=TLS).run()


def test_an_offer_of_binding_that_was_taken_away_is_noticed() -> None:
    """`y`: the client supports channel binding but believes that the server does not."""
    with pytest.raises(AuthenticationFailed, match="downgrade detected"):
        login(at_server=TLS).server.first(b"y" + FIRST[1:])
    assert login().server.first(b"y" + FIRST[1:])


def test_a_header_that_was_changed_on_its_way_is_noticed() -> None:
    both = login()
    challenge = both.server.first(b"y" + both.client.first()[1:])
    with pytest.raises(AuthenticationFailed, match="channel binding mismatch"):
        both.server.final(both.client.final(challenge))


def test_a_proof_is_good_for_one_login() -> None:
    both = login()
    proof = both.client.final(both.server.first(both.client.first()))
    both.server.final(proof)
    with pytest.raises(AuthenticationFailed, match="no login is in progress"):
        both.server.final(proof)
    later = ScramServer(lookup(USERS), SECRET, "another-nonce-of-the-server")
    later.first(FIRST)
    with pytest.raises(AuthenticationFailed, match="nonce"):
        later.final(proof)


def test_a_failed_login_cannot_go_on() -> None:
    both = login(password="pen")
    challenge = both.server.first(both.client.first())
    with pytest.raises(AuthenticationFailed):
        both.server.final(both.client.final(challenge))
    right = ScramClient("user", "pencil", CLIENT_NONCE)
    with pytest.raises(AuthenticationFailed, match="no login is in progress"):
        both.server.final(right.final(challenge))
    with pytest.raises(AuthenticationFailed, match="duplicate SCRAM client-first"):
        both.server.first(FIRST)


@pytest.mark.parametrize("cut", [1, 4, 43])
def test_a_partial_proof_is_refused(cut: int) -> None:
    both = login()
    proof = both.client.final(both.server.first(both.client.first()))
    with pytest.raises(AuthenticationFailed):
        both.server.final(proof[:-cut])


@pytest.mark.parametrize(
    "message",
    [b"", b"n,,", b"n,,n=user", b"n,,n=user,r=short", b"x" + FIRST[1:], b"n,a=admin,n=user,r=" + b"r" * 20,
     b"n,,m=needed,n=user,r=" + b"r" * 20, FIRST + b",x=more", b"n,,n=us=er,r=" + b"r" * 20, b"\xff" * 30,
     b"n,,n=" + b"u" * MAX_MESSAGE + b",r=" + b"r" * 20],
)  # fmt: skip
def test_invalid_first_messages(message: bytes) -> None:
    with pytest.raises(AuthenticationFailed):
        login().server.first(message)


@pytest.mark.parametrize("message", [b"", b"c=biws", b"c=biws,r=x,p=", b"c=b!ws,r=x,p=x", b"p=x,r=x,c=biws", b"\xff"])
def test_invalid_final_messages(message: bytes) -> None:
    server = login().server
    server.first(FIRST)
    with pytest.raises(AuthenticationFailed):
        server.final(message)


@pytest.mark.parametrize(
    ("challenge", "why"),
    [
        (b"r=%s,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4095", "4095 iterations"),
        (b"r=%s,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=99999999", "99999999 iterations"),
        (b"r=%s,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=many", "many iterations"),
        (b"m=needed,r=%s,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096", "expected a SCRAM message"),
    ],
)
def test_challenges_that_a_client_refuses(challenge: bytes, why: str) -> None:
    with pytest.raises(AuthenticationFailed, match=why):
        login().client.final(challenge % (CLIENT_NONCE + SERVER_NONCE).encode())


@pytest.mark.parametrize("nonce", [CLIENT_NONCE, "another" + CLIENT_NONCE])
def test_the_server_nonce_must_extend_the_client_nonce(nonce: str) -> None:
    with pytest.raises(AuthenticationFailed, match="nonce"):
        login().client.final(f"r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096".encode())


def test_a_server_that_does_not_know_the_credential_is_found_out() -> None:
    both = login()
    both.client.final(both.server.first(both.client.first()))
    with pytest.raises(AuthenticationFailed, match="signature is invalid"):
        both.client.check(b"v=" + base64.b64encode(bytes(32)))
    with pytest.raises(AuthenticationFailed, match="signature is invalid"):
        login().client.check(b"v=")  # before anything was proven


def test_names_with_protocol_delimiters() -> None:
    users = {"a=b,c": USERS["user"]}
    server = ScramServer(lookup(users), SECRET, SERVER_NONCE)
    assert Login(ScramClient("a=b,c", "pencil", CLIENT_NONCE), server).run() == "a=b,c"


def test_invalid_nonces() -> None:
    for nonce in ("", "short", "with,comma" * 3, "with space " * 3):
        with pytest.raises(ValueError, match="a nonce must have"):
            ScramClient("user", "pencil", nonce)


def test_the_stored_verifier_cannot_log_in() -> None:
    credential = make_credential("pencil", SALT, 4096)
    assert isinstance(credential, ScramCredential)
    assert b"pencil" not in msgspec.msgpack.encode(credential)
    with pytest.raises(AuthenticationFailed):
        login(password=credential.stored_key.hex()).run()


@pytest.mark.parametrize(
    ("typed", "prepared"), [("I\u00adX", "IX"), ("user", "user"), ("USER", "USER"), ("\u00aa", "a"), ("\u2168", "IX")]
)
def test_saslprep_as_rfc_4013_shows_it(typed: str, prepared: str) -> None:
    assert saslprep(typed) == prepared


@pytest.mark.parametrize("typed", ["\u0007", "\u0627\u0031", "", "\u00ad"])
def test_saslprep_prohibited_input(typed: str) -> None:
    with pytest.raises(UsageError):
        saslprep(typed)
