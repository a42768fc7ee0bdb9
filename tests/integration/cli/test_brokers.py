"""`flyq dev` and `flyq serve` as processes: starting, stopping, failing, keeping data."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import Flyq, Spawn, environment, read_line, stop

pytestmark = pytest.mark.slow


def one(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "flyq", *arguments]
    return subprocess.run(command, capture_output=True, env=environment(), timeout=60, check=False)


def address_of(process: subprocess.Popen[bytes]) -> str:
    line = read_line(process.stdout)
    assert line.startswith(b"FlyQ is ready at "), line
    return line.split()[-1].decode()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_dev_prints_usage_and_removes_its_directory(spawn: Spawn, flyq: Flyq, number: int) -> None:
    process = spawn("dev", "--port", "0", "-t", "orders:3", "-t", "users")
    address = address_of(process)
    directory = Path(read_line(process.stdout).split(b",")[0].removeprefix(b"Data is stored in ").decode())
    assert directory.is_dir()
    assert read_line(process.stdout).decode().strip() == f"Schema registry: http://{address}/registry"
    read_line(process.stdout)
    tries = [read_line(process.stdout).decode().strip() for _ in range(3)]
    assert tries == [
        f"echo hello | flyq produce orders --create-topic -b {address}",
        f"flyq consume orders -o start -b {address}",
        f"flyq admin topics list -b {address}",
    ]
    listed = json.loads(flyq("admin", "topics", "list", "-b", address, "--format", "json").out)["topics"]
    assert [(topic["name"], topic["partitions"]) for topic in listed] == [("orders", 3), ("users", 1)]
    code, _, err = stop(process, number)
    assert (code, err) == (0, b"")
    assert not directory.exists()


def test_data_is_kept_in_a_directory_and_reset_on_demand(spawn: Spawn, flyq: Flyq, tmp_path: Path) -> None:
    directory = str(tmp_path / "data")
    process = spawn("dev", "--port", "0", "--data-dir", directory, "-t", "orders")
    assert flyq("produce", "orders", "kept", "-b", address_of(process)).code == 0
    second = one("dev", "--port", "0", "--data-dir", directory)
    assert second.returncode == 1
    assert b"in use by another broker (pid" in second.stderr
    assert one("dev", "--port", "0", "--data-dir", directory, "--reset", "-y").returncode == 1
    assert stop(process)[0] == 0

    process = spawn("dev", "--port", "0", "--data-dir", directory, "-t", "orders")
    address = address_of(process)
    assert flyq("consume", "orders", "-o", "start", "-e", "-b", address).out == b"kept\n"
    assert stop(process)[0] == 0
    assert flyq("log", "verify", directory, "--deep").code == 0
    assert b"orders-0" in flyq("log", "stat", directory).out

    unconfirmed = one("dev", "--port", "0", "--data-dir", directory, "--reset")
    assert unconfirmed.returncode == 2
    assert b"Pass --yes" in unconfirmed.stderr
    assert b"orders-0" in flyq("log", "stat", directory).out
    process = spawn("dev", "--port", "0", "--data-dir", directory, "--reset", "-y")
    listed = json.loads(flyq("admin", "topics", "list", "-b", address_of(process), "--format", "json").out)
    assert listed["topics"] == []
    assert stop(process)[0] == 0


def test_killed_and_started_again(spawn: Spawn, flyq: Flyq, tmp_path: Path) -> None:
    directory = str(tmp_path)
    process = spawn("dev", "--port", "0", "--data-dir", directory, "-t", "orders")
    assert flyq("produce", "orders", "acknowledged", "-b", address_of(process)).code == 0
    process.kill()
    process.communicate(timeout=60)
    process = spawn("dev", "--port", "0", "--data-dir", directory)
    address = address_of(process)
    assert flyq("consume", "orders", "-o", "start", "-e", "-b", address).out == b"acknowledged\n"
    assert stop(process)[0] == 0


def test_a_port_in_use(spawn: Spawn, tmp_path: Path) -> None:
    process = spawn("dev", "--port", "0")
    port = address_of(process).rpartition(":")[2]
    for command in (("dev",), ("serve", "--data-dir", str(tmp_path))):
        done = one(*command, "--port", port)
        assert done.returncode == 1
        [line] = done.stderr.decode().splitlines()
        assert line.startswith("flyq: error: ")
        assert port in line
    assert stop(process)[0] == 0


def test_serve_follows_its_configuration(spawn: Spawn, flyq: Flyq, tmp_path: Path) -> None:
    config = tmp_path / "flyq.toml"
    config.write_text(
        f'[broker]\ndata_dir = "{tmp_path}/data"\n[listen]\nport = 0\n'
        '[log]\nretention_ms = "2h"\n[telemetry]\nlog_level = "error"\n'
    )
    assert one("serve", "-c", str(config), "--check-config").returncode == 0
    process = spawn("serve", "-c", str(config))
    line = read_line(process.stderr)
    assert line.startswith(b"FlyQ is ready at ")
    address = line.split()[-1].decode()
    assert flyq("admin", "topics", "create", "t", "-b", address).code == 0
    rows = json.loads(flyq("admin", "configs", "describe", "t", "-b", address, "--format", "json").out)["configs"]
    assert {row["key"]: row["value"] for row in rows}["retention.ms"] == str(2 * 3_600_000)
    assert (tmp_path / "data" / "t-0").is_dir()
    code, out, err = stop(process, signal.SIGTERM)
    assert (code, out, err) == (0, b"", b"")


def test_serve_refuses_invalid_configurations(tmp_path: Path) -> None:
    config = tmp_path / "flyq.toml"
    config.write_text("[listen]\nprot = 1\n")
    done = one("serve", "-c", str(config))
    assert done.returncode == 2
    assert b"did you mean 'port'?" in done.stderr
    config.write_text('[listen]\nhost = "0.0.0.0"\n')
    done = one("serve", "-c", str(config))
    assert done.returncode == 2
    assert b"--insecure" in done.stderr


def test_a_data_directory_that_is_not_a_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    done = one("dev", "--port", "0", "--data-dir", str(tmp_path / "file"))
    assert done.returncode == 1
    [line] = done.stderr.decode().splitlines()
    assert str(tmp_path / "file") in line


def test_the_client_settings_file(spawn: Spawn, tmp_path: Path) -> None:
    process = spawn("dev", "--port", "0", "-t", "orders")
    address = address_of(process)
    config = tmp_path / "flyq.toml"
    config.write_text(f'[client]\nbootstrap_servers = "{address}"\n')
    assert b"orders" in one("admin", "topics", "list", "--config", str(config)).stdout
    show = one("config", "show", "--config", str(config)).stdout.decode()
    [line] = [line for line in show.splitlines() if line.startswith("client.bootstrap_servers")]
    assert line.split() == ["client.bootstrap_servers", address, "file", str(config)]
    assert stop(process)[0] == 0
