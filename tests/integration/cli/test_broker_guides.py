"""Every command of the guides to the broker works as shown, and so do the consequences that they describe."""

import configparser
import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile

import pytest

from flyq.host.ports import free_ports
from flyq.sync import connect
from tests.support.commands import ROOT, environment
from tests.support.console import console_steps

pytestmark = pytest.mark.slow

TASKS = ("concepts", "set-retention", "add-partitions", "rewind-a-group")
PAGES = {name: (ROOT / f"docs/guides/{name}.md").read_text() for name in (*TASKS, "permanent-broker")}
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
TIMES = re.compile(r"\d{4}-\d\d-\d\dT\S+ \(.*? ago\)|\b[\d.]+ (?:ms|s|m \d+ s)\b")


def outline(output):
    """The output without times and column widths."""
    return [" ".join(TIMES.sub("TIME", line).split()) for line in output.splitlines()]


def run(command, env, directory):
    """Return the output of a command that must succeed. It goes to a file, because `consume` warns about a pipe."""
    with tempfile.TemporaryFile("w+") as file:
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=env, cwd=directory, timeout=120, check=False,
        )  # fmt: skip
        file.seek(0)
        output = file.read()
    assert done.returncode == 0, (command, output)
    return output


@pytest.mark.parametrize("page", TASKS)
def test_the_commands(page, shell, tmp_path):
    steps = console_steps(PAGES[page])
    assert len(steps) >= 5
    found = [(command, outline(run(command, shell, tmp_path))) for command, _ in steps]
    assert found == [(command, outline(output)) for command, output in steps]


def test_no_example_escapes_these_tests():
    for name, page in PAGES.items():
        assert {kind for kind, _ in BLOCK.findall(page)} <= ({"console"} if name in TASKS else {"console", "sh"})
        assert set(re.findall(r"`((?:flyq|systemctl) [^`]+)`", BLOCK.sub("", page))) <= {"flyq dev"}


def test_each_way_to_rewind(flyq, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    records = [{"value": "february", "timestamp": 1770000000000}, {"value": "march", "timestamp": 1773000000000}]
    lines = "".join(json.dumps(record) + "\n" for record in [*records, {"value": "now"}, {"value": "unread"}])
    assert flyq("admin", "topics", "create", "dated", "-c", "retention.ms=-1").code == 0
    assert flyq("produce", "dated", "-f", "json", stdin=lines.encode()).code == 0
    assert flyq("consume", "dated", "-g", "dated", "-o", "start", "-n", 3).code == 0
    (tmp_path / "before.csv").write_bytes(flyq("admin", "groups", "export-offsets", "dated").out)
    offsets = []
    for option in re.findall(r"(?m)^\| `(--.*?)` \|", PAGES["rewind-a-group"]):
        result = flyq("admin", "groups", "reset-offsets", "dated", *option.split(), "--yes", "--format", "json")
        assert result.code == 0, (option, result.err)
        offsets += [row["after"] for row in json.loads(result.out)["results"]]
    assert offsets == [0, 2, 1, 1, 4, 3]


def test_a_running_group_is_not_rewound(flyq, topic, address):
    with connect(address) as client, client.consumer(topic, group_id="running"):
        result = flyq("admin", "groups", "reset-offsets", "running", topic, "--to-earliest", "--yes")
    assert result.code == 1 and "stop them" in result.err


def test_only_a_possible_partition_count_needs_confirmation(flyq, topic):
    fewer, more = (flyq("admin", "topics", "alter", topic, "--partitions", count) for count in (2, 4))
    assert fewer.code == 2 and "the new count must be higher" in fewer.err
    assert more.code == 2 and "cannot be undone. Add partitions? Pass --yes" in more.err
    [listed] = json.loads(flyq("admin", "topics", "list", topic, "--format", "json").out)["topics"]
    assert listed["partitions"] == 3


class Machine:
    """Runs the installation with the system's directories below `root`, and with a substitute for systemd.

    The commands that need root or a package index are checked only for their syntax.
    """

    def __init__(self, root, path):
        self.root, self.env, self.broker = root, environment(PATH=path), None
        self.address = "127.0.0.1:" + ":".join(map(str, free_ports(3)))
        (root / "deploy").symlink_to(ROOT / "deploy")
        (root / "etc/systemd/system").mkdir(parents=True)
        (root / "opt/flyq").mkdir(parents=True)
        (root / "opt/flyq/bin").symlink_to(root / "bin")

    def relocated(self, text):
        return re.sub(r"(?<![\w/])/(?=etc/|var/|opt/)", f"{self.root}/", text).replace("10.0.0.1", self.address)

    def run(self, command):
        if command.startswith(("python3 -m venv ", "useradd ", "chown ")):
            command = f"bash -n -c {shlex.quote(command)}"
        elif exported := re.fullmatch(r"export (\w+)=(\S+)", command):
            self.env[exported[1]] = exported[2]
            return ""
        elif command in ("systemctl enable --now flyq", "systemctl restart flyq"):
            self.stop()
            self.start()
            return ""
        output = run(self.relocated(command), self.env, self.root)
        return output.splitlines()[-1] if command.startswith("until ") else output

    def start(self):
        text = self.relocated((self.root / "etc/systemd/system/flyq.service").read_text())
        unit = configparser.RawConfigParser()
        unit.read_string(text)
        service = unit["Service"]
        self.stop_signal = signal.Signals[service["KillSignal"]]
        assert (self.root / "var/lib" / service["StateDirectory"] / "data").is_dir()
        run(service["ExecStartPre"], environment(), "/")
        self.broker = subprocess.Popen(shlex.split(service["ExecStart"]), env=environment(), cwd="/")

    def stop(self):
        if broker := self.broker:
            self.broker = None
            broker.send_signal(self.stop_signal)
            try:
                assert broker.wait(60) == 0
            finally:
                broker.kill()
            assert (self.root / "var/lib/flyq/data/clean-shutdown").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="the instructions use GNU mv and sed")
def test_a_permanent_broker(path, tmp_path):
    page, machine = PAGES["permanent-broker"], Machine(tmp_path, path)
    found, shown = [], []
    try:
        for block in BLOCK.finditer(page):
            for command in block[2].splitlines() if block[1] == "sh" else []:
                machine.run(command)
            for command, output in console_steps(block[0]):
                found.append((command, outline(machine.run(command))))
                shown.append((command, outline(output)))
        machine.run("until flyq admin cluster health; do sleep 1; done")
        login = {"ssl": str(tmp_path / "new/authority.pem"), "user": "shop"}
        address = machine.address.rsplit(":", 2)[0]
        password = (tmp_path / "shop.secret").read_text().strip()
        with connect(address, password=password, **login) as client, client.producer() as producer:
            assert producer.send_and_wait("orders", b"tea").offset == 0
            with client.consumer("orders", group_id="shop", auto_offset_reset="earliest") as consumer:
                assert consumer.getone().value == b"tea"
    finally:
        machine.stop()
    assert found == shown

    [standalone] = re.findall(r"`(install [^`]+)`", page)
    shutil.rmtree(tmp_path / "etc/flyq")
    machine.run(f"{standalone} && flyq config check /etc/flyq/flyq.toml")
