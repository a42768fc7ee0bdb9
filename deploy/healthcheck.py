"""The image's health check: exit with 0 if the container's broker responds to /readyz with 200.

It runs every few seconds, so it does not import FlyQ. It finds the broker's address as the broker does: in its flags,
its variables and its file. A container that runs no broker, such as a worker, is healthy.
"""

import os
import re
import socket
import sys

_BROKER = re.compile(r"(?:^|[\s/])flyq\s+(?:serve|dev)\b")
_LAUNCHER = re.compile(r"/etc/(?:confluent|kafka)/docker/(?:run|launch)\b|/kafka/run\.sh\b|\bstart-kafka\.sh\b")
_ENTRY_POINT = "/opt/flyq/entrypoint"
_DEFAULT_FILE = "/var/lib/flyq/flyq.toml"
_LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}


def read_list(path: str) -> list[str]:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).split("\0")
    except OSError:  # the process has exited, or belongs to another user
        return []


def flag(arguments: list[str], *names: str) -> str | None:
    """Return the last value of an option, given as `--name VALUE`, `--name=VALUE` or `-cVALUE`."""
    found = None
    for argument, following in zip(arguments, [*arguments[1:], ""], strict=True):
        for name in names:
            prefix = f"{name}=" if name.startswith("--") else name
            if argument == name or argument.startswith(prefix):
                found = following if argument == name else argument.removeprefix(prefix)
    return found


def listen_section(arguments: list[str], env: dict[str, str], directory: str) -> dict[str, object]:
    file = flag(arguments, "-c", "--config")
    if file is None and "--kafka-environment" in arguments and os.path.exists(_DEFAULT_FILE):
        file = _DEFAULT_FILE
    if file is None and arguments[0] == "serve":
        file = env.get("FLYQ_CONFIG")
    section = {}
    if file:
        import tomllib

        with open(os.path.join(directory, file), "rb") as content:
            data = content.read()
        # The broker accepts a byte order mark.
        encoding = "utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig"
        section = tomllib.loads(data.decode(encoding)).get("listen", {})
    for key in ("host", "port", "certificate"):
        for value in (env.get(f"FLYQ_LISTEN__{key.upper()}"), flag(arguments, f"--{key}")):
            if value is not None:
                section[key] = value
    return section


def probe(section: dict[str, object]) -> str:
    """Return the problem, or an empty string if the broker is ready."""
    host = str(section.get("host", "")).strip().strip("[]")
    connection = socket.create_connection((_LOOPBACK.get(host, host), int(str(section.get("port", 7171)))), timeout=4)
    if section.get("certificate"):
        import ssl

        # The request has no secret and stays in the container, so the certificate need not be verified.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = context.wrap_socket(connection)
    with connection, connection.makefile("rb") as response:
        connection.sendall(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        if response.readline().split()[1:2] == [b"200"]:
            return ""
        return response.read(4096).decode(errors="replace").rpartition("\r\n")[2] or "no response"


def is_flyq(program: str) -> bool:
    return os.path.basename(program) == "flyq" or program == _ENTRY_POINT


def check(processes: list[str]) -> str:
    """Return the problem of the first broker among these directories of /proc, or an empty string."""
    problem = ""
    for process in processes:
        command = read_list(f"{process}/cmdline")
        for index, word in enumerate(command[1:], 1):
            if word in ("serve", "dev") and is_flyq(command[index - 1]):
                variables = (variable.partition("=") for variable in read_list(f"{process}/environ"))
                env = {name: value for name, _, value in variables} or dict(os.environ)
                try:
                    return probe(listen_section(command[index:], env, f"{process}/cwd"))
                except (OSError, ValueError) as error:
                    return f"the broker is not ready: {error}"
        if any(_BROKER.search(word) or _LAUNCHER.search(word) for word in command):
            problem = "a shell has yet to start the broker"
    return problem


if __name__ == "__main__":
    sys.exit(check([f"/proc/{pid}" for pid in sorted(map(int, filter(str.isdigit, os.listdir("/proc"))))]) or 0)
