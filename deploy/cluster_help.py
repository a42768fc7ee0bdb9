"""Port allocation and readiness checks for cluster.sh. Uses only the standard library.

    cluster_help.py ports COUNT
    cluster_help.py wait SECONDS ID@HOST:PORT=PIDFILE ...
    cluster_help.py state HOST:PORT

CLUSTER_AUTHORITY names the CA certificate file that verifies the brokers. If it is unset, requests use plaintext.
"""

from __future__ import annotations

import http.client
import json
import os
import random
import socket
import ssl
import sys
import time
from pathlib import Path
from typing import NamedTuple

LOWEST, HIGHEST = 20_000, 32_000
"""Below the ephemeral port range, where an outgoing connection could take the port of a stopped broker."""
PAUSE = 0.05
RESPONSE_SECONDS = 2.0


class Node(NamedTuple):
    """A broker to wait for."""

    broker_id: int
    host: str
    port: int
    pid_file: Path

    @classmethod
    def parse(cls, text: str) -> Node:
        """ID@HOST:PORT=PIDFILE"""
        target, _, pid_file = text.partition("=")
        broker_id, _, address = target.partition("@")
        host, _, port = address.rpartition(":")
        return cls(int(broker_id), host, int(port), Path(pid_file))


def free_ports(count: int) -> list[int]:
    """Return distinct free ports on 127.0.0.1. Each stays bound until the last is found."""
    held: list[socket.socket] = []
    try:
        for port in random.sample(range(LOWEST, HIGHEST), 50 * count):
            candidate = socket.socket()
            try:
                candidate.bind(("127.0.0.1", port))
            except OSError:
                candidate.close()
                continue
            held.append(candidate)
            if len(held) == count:
                return [bound.getsockname()[1] for bound in held]
        raise SystemExit("cluster.sh: no free ports were found")
    finally:
        for bound in held:
            bound.close()


def connect(host: str, port: int) -> http.client.HTTPConnection:
    """Create a connection, with TLS if CLUSTER_AUTHORITY is set."""
    authority = os.environ.get("CLUSTER_AUTHORITY")
    if not authority:
        return http.client.HTTPConnection(host, port, timeout=RESPONSE_SECONDS)
    trust = ssl.create_default_context(cafile=authority)
    trust.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA may be an intermediate
    return http.client.HTTPSConnection(host, port, timeout=RESPONSE_SECONDS, context=trust)


def http_get(host: str, port: int, path: str) -> tuple[int, str]:
    """Send a GET and return (status, body). Raises `OSError` or `http.client.HTTPException`."""
    connection = connect(host, port)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read(1 << 20).decode(errors="replace")
    finally:
        connection.close()


def state(host: str, port: int) -> str:
    """Return `ready`, or the reason why the broker is not ready."""
    try:
        status, body = http_get(host, port, "/readyz")
    except (OSError, http.client.HTTPException) as error:
        return f"does not respond: {error}"
    return "ready" if status == 200 else f"not ready: {reasons(body)}"


def reasons(body: str) -> str:
    """Return the reasons in a health response, or the start of any other body."""
    try:
        found = json.loads(body)
        return "; ".join(map(str, found["reasons"]))
    except (ValueError, KeyError, TypeError):
        return " ".join(body.split())[:300]


def not_ready_reason(node: Node, wanted: set[int]) -> str:
    """Return why `node` is not ready or does not list all `wanted` brokers yet; empty if it is usable."""
    try:
        status, body = http_get(node.host, node.port, "/readyz")
        known = set(json.loads(body)["brokers"]) if status == 200 else set()
    except (OSError, http.client.HTTPException, ValueError, KeyError) as error:
        return f"does not respond: {error}"
    if status != 200:
        return f"not ready: {reasons(body)}"
    lacking = ", ".join(map(str, sorted(wanted - known)))
    return f"does not list node {lacking} yet" if lacking else ""


def has_exited(pid_file: Path) -> bool:
    """Return whether the process in the PID file has exited; False while the file does not exist."""
    try:
        pid = pid_file.read_text().split()[0]
    except (OSError, IndexError):
        return False
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (OSError, IndexError):
        return True


def wait(seconds: float, nodes: list[Node]) -> int:
    """Wait until all nodes are ready and list each other.

    Returns the exit code: 0 on success, 1 if a node exited, or 5 on timeout. Prints the cause of a failure.
    """
    wanted = {node.broker_id for node in nodes}
    deadline = time.monotonic() + seconds
    remaining = dict.fromkeys(nodes, "was not checked")
    while True:
        exited = [node for node in remaining if has_exited(node.pid_file)]
        for node in exited:
            print(f"cluster.sh: node {node.broker_id} exited", file=sys.stderr)
        if exited:
            return 1
        remaining = {node: reason for node in remaining if (reason := not_ready_reason(node, wanted))}
        if not remaining:
            return 0
        if time.monotonic() > deadline:
            for node, reason in remaining.items():
                print(f"cluster.sh: node {node.broker_id} {reason}", file=sys.stderr)
            return 5
        time.sleep(PAUSE)


def main(arguments: list[str]) -> int:
    """Run one of the commands in the module docstring and return its exit code."""
    match arguments:
        case ["ports", count]:
            print(*free_ports(int(count)))
            return 0
        case ["wait", seconds, *nodes]:
            return wait(float(seconds), [Node.parse(text) for text in nodes])
        case ["state", address]:
            host, _, port = address.rpartition(":")
            print(state(host, int(port)))
            return 0
    print(__doc__, file=sys.stderr)
    return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
