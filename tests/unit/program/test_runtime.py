"""The choice of event loop, and what it reports."""

import asyncio
import datetime
import socket
import ssl
from contextlib import suppress

import uvloop

from flyq.program.runtime import loop_factory, run_async
from flyq.security.tls.certificates import create_authority, issue_node
from flyq.security.tls.identity import Identity


def test_programs_run_on_uvloop():
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        assert isinstance(runner.get_loop(), uvloop.Loop)


def test_a_cancelled_tls_handshake_is_not_reported_as_an_error(tmp_path, caplog):
    now = datetime.datetime.now(datetime.UTC)
    authority = create_authority("c", now)
    pair = issue_node(authority, Identity("c", 1), now, ["127.0.0.1"])
    (tmp_path / "server.pem").write_bytes(pair.certificate + pair.key)
    server_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_tls.load_cert_chain(tmp_path / "server.pem")
    client_tls = ssl.create_default_context(cadata=authority.certificate.decode())

    class Cancelling(asyncio.Protocol):
        def connection_made(self, transport):
            tasks[0].cancel()

    async def connect(client, server):
        """The server replies at once, as it seems to for a client that has to wait for the CPU."""
        loop = asyncio.get_running_loop()
        connecting = loop.create_connection(Cancelling, sock=client, ssl=client_tls, server_hostname="127.0.0.1")
        tasks.append(asyncio.create_task(connecting))
        while not tasks[0].done():
            with suppress(OSError):
                server.do_handshake()
            await asyncio.sleep(0)
        assert tasks[0].cancelled()

    tasks = []
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        server_tls.wrap_socket(listener.accept()[0], server_side=True, do_handshake_on_connect=False) as server,
    ):
        server.setblocking(False)
        run_async(connect(client, server))
    assert not caplog.records


def test_other_errors_are_reported(caplog):
    def fail():
        raise RuntimeError("the handler is closed")

    async def main():
        asyncio.get_running_loop().call_soon(fail)
        await asyncio.sleep(0)

    run_async(main())
    assert "the handler is closed" in caplog.text
