"""One broker for each file, and a registry in front of it that a test can break."""

import http.client
import importlib
import re
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import flyq
from flyq.testing import FlyqBroker

MONEY = 'syntax = "proto3"; package codec_shop; message Money { int64 cents = 1; }'
ORDER = """syntax = "proto3"; package codec_shop;
import "codec_money.proto"; import "google/protobuf/timestamp.proto";
message Order { int64 id = 1; Money total = 2; google.protobuf.Timestamp at = 3; }
message Refund { map<string, int32> counts = 1; message Line { string item = 1; } }
"""


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as running:
        yield running


@pytest.fixture
def topic(broker, request):
    name = re.sub(r"\W", "-", request.node.name)[:200]
    with flyq.sync.connect(broker.bootstrap_servers) as client:
        client.admin.create_topics([name, f"{name}.out"])
    return name


@pytest.fixture
async def client(broker):
    async with flyq.connect(broker.bootstrap_servers) as connected:
        yield connected


@pytest.fixture(scope="session")
def generated(tmp_path_factory):
    """A module that protoc has generated."""
    import grpc_tools.protoc

    directory = tmp_path_factory.mktemp("generated")
    (directory / "codec_money.proto").write_text(MONEY)
    (directory / "codec_order.proto").write_text(ORDER)
    includes = [f"-I{directory}", f"-I{grpc_tools.__path__[0]}/_proto"]
    files = ["codec_money.proto", "codec_order.proto"]
    assert grpc_tools.protoc.main(["protoc", *includes, f"--python_out={directory}", *files]) == 0
    sys.path.append(str(directory))
    try:
        return importlib.import_module("codec_order_pb2")
    finally:
        sys.path.remove(str(directory))


class Relay(ThreadingHTTPServer):
    """Passes requests to the broker while `is_open` is set, unless `answer` has a status and a body."""

    def __init__(self, broker):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.target = broker.bootstrap_servers
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.answer = None
        self.requests = []
        self.is_open = threading.Event()
        self.is_open.set()

    def handle_error(self, request, client_address):
        """A client may have given up."""


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        relay, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        relay.requests.append((self.command, self.path, self.headers.get("Authorization")))
        relay.is_open.wait(60)
        status, content = relay.answer or self._forward(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_GET  # noqa: N815

    def _forward(self, body):
        connection = http.client.HTTPConnection(self.server.target)
        try:
            connection.request(self.command, f"/registry{self.path}", body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def log_message(self, *_):
        pass


@pytest.fixture
def relay(broker):
    with Relay(broker) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.is_open.set()
        server.shutdown()
        thread.join()
