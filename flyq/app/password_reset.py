"""The operator's side of a password reset: write a request file to the data directory and wait for the result file.

The running broker serves the request; see `flyq.broker.password_reset`.
"""

from __future__ import annotations

import asyncio
import contextlib
import getpass

import msgspec

from flyq.app.config import BrokerConfig
from flyq.app.peers import read_tls_files
from flyq.broker import password_reset as reset
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem, replace_as_owner
from flyq.model.errors import NotAvailable, OutcomeUnknown, UsageError, error_from_code
from flyq.model.security import check_user_name
from flyq.security.authn.verifier import new_credentials, write_verifier

WAIT_SECONDS = 20.0
_FS = OsFileSystem()


def signing_key_file(config: BrokerConfig) -> str:
    """Return the path of the TLS key that signs password reset requests, or an empty string without TLS."""
    return config.peer.key if config.peer.tls and config.cluster.members() else config.listen.key


async def reset_password(config: BrokerConfig, user: str, password: str, *, validate_only: bool = False) -> None:
    """Have the running broker with this configuration change a user's password. Raises `FlyqError`."""
    directory = config.broker.data_dir
    path = f"{directory}/{reset.REQUEST_FILE}"
    # The verifier is text with the user name and the SCRAM credentials, so the password itself is never written.
    verifier = write_verifier(check_user_name(user), *new_credentials(password))
    key = b"".join(read_tls_files(_FS, [signing_key_file(config)]))
    request = reset.encode_request(
        reset.ResetRequest(verifier, _operator(), SystemClock().wall_ms(), validate_only), key
    )
    try:
        replace_as_owner(path, request, like=directory, mode=0o600)
    except OSError as error:
        raise UsageError(
            f"cannot write to {directory}: {error.strerror}; run this on the broker's machine, as its user or as root"
        ) from None
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            result = await _wait_for_result(f"{directory}/{reset.RESULT_FILE}", reset.signature_of(request))
    except TimeoutError:
        if _FS.exists(path):
            raise NotAvailable(
                f"no broker read the request in {directory}; it must be running with access control enabled"
            ) from None
        raise OutcomeUnknown("the broker did not confirm the reset; check its log and try again") from None
    finally:
        _FS.unlink(path)
    if result.error:
        raise error_from_code(result.error, result.message)


async def _wait_for_result(path: str, signature: bytes) -> reset.ResetResult:
    while True:
        with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):
            result = msgspec.json.decode(_FS.read_bytes(path), type=reset.ResetResult)
            if result.signature == signature:
                _FS.unlink(path)
                return result
        await asyncio.sleep(0.05)


def _operator() -> str:
    """Return the name of the OS user who runs this command, escaped to ASCII."""
    try:
        return ascii(getpass.getuser())[1:-1][:200]
    except (KeyError, OSError):  # a container's user may have no name
        return "unknown"
