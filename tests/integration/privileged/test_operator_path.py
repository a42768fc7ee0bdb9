"""The manual's commands lead from one plain broker to a restored cluster, and no acknowledged record is lost.

Each block of commands runs unchanged, on the machine and as the user that the text before it names, or else in the
admin shell. The machines have the manual's addresses, real systemd and sshd, and the wheel instead of a checkout.
The substitutions are:

- pip has no index. FlyQ's dependencies are already installed, on `PYTHONPATH`.
- `install-flyq.sh` runs `venv` and `pip`, which are slow, only for the first broker. Later machines get a copy of the
  result, and run the rest of the script.
- The machines' files are in memory, and services log to files instead of the journal.
- The application runs on the admin machine, except while the broker serves only its own.
- `flyq doctor` may exit with 10, because it also warns about that file system. Its findings are checked instead.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import subprocess
import textwrap
import time
import tomllib
from pathlib import Path

import pytest

from tests.support.commands import ROOT
from tests.support.deployment import numbered_orders
from tests.support.deployment.distributions import distributions
from tests.support.deployment.machines import TIMEOUT, USER, Machine, build_image, memory_disk
from tests.support.network.netns import Network
from tests.support.storage.loop_disk import require_privileges

pytestmark = [pytest.mark.privileged, pytest.mark.heavy]

GUIDE, DEPLOY = "guides/permanent-broker.md", "operations/deploy.md"
SCALING, BACKUP = "operations/scaling.md", "operations/backup.md"
BLOCK = re.compile(r"^ *```(\w+)\n(.*?)^ *```\n", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^##+ (.*)\n", re.MULTILINE)
LARGE_HOSTS = "operations/large-hosts.md"
ADMIN = 100
"""The last part of the admin machine's address."""


def blocks(page: str, heading: str, language: str = "sh") -> list[tuple[str, str]]:
    """Return the code blocks of a section, each after the paragraph that introduces it."""
    parts = HEADING.split((ROOT / "docs" / page).read_text())
    parts = BLOCK.split(parts[parts.index(heading) + 1])
    found = zip(parts[:-1:3], parts[1::3], parts[2::3], strict=True)
    return [
        (" ".join(prose.strip().split("\n\n")[-1].split()), textwrap.dedent(code))
        for prose, kind, code in found
        if kind == language
    ]


class Site:
    """The machines, and an operator who follows the manual on them."""

    def __init__(self, directory: Path, network: Network, wheel: Path) -> None:
        self._directory, self._network = directory, network
        self.machines: dict[int, Machine] = {}
        self.followed: set[tuple[str, str]] = set()
        build_image(directory / "image", "schema")
        self._wheel = wheel

    def boot(self, *numbers: int) -> None:
        for number in numbers:
            machine = Machine(self._directory, self._directory / "image", self._network, number)
            if number == ADMIN:
                machine.write(f"/home/{USER}/{self._wheel.name}", self._wheel.read_bytes())
            first, self.machines[number] = self.machines.get(1), machine
            if first is not None:
                subprocess.run(["cp", "-al", first.root / "opt/flyq", machine.root / "opt"], check=True)

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            for machine in self.machines.values():
                stack.callback(machine.destroy)
                print(machine.log("flyq"))

    def in_admin_shell(self, script: str) -> str:
        [(_, opening)] = blocks(GUIDE, "The admin shell")
        return opening + re.sub(r"(?m)^flyq doctor.*", r"\g<0> || [ $? = 10 ]", script)

    def admin(self, script: str) -> str:
        return self.machines[ADMIN].run(USER, self.in_admin_shell(script))

    def follow(self, page: str, heading: str, its_machine: int | None = None) -> None:
        """Run the commands of a section."""
        self.followed.add((page, heading))
        steps = blocks(page, heading)
        assert steps, heading
        assert "admin shell" in (ROOT / "docs" / page).read_text(), f"{page} does not say where its commands run"
        for text, code in steps:
            print(f"{time.strftime('%X')} {text}\n{code}")
            print(self._run(text, code, its_machine)[-2000:])

    def _run(self, text: str, code: str, its_machine: int | None) -> str:
        # The shell would ignore a failure on the left of `&&`.
        checked = re.sub(r"(?m)^(?!until ).* && .*", r"\g<0> || exit", code)
        if place := re.search(r"[Oo]n (?:10\.0\.0\.(\d+)|its machine), as root, in (`/root`|any directory):$", text):
            return self.machines[int(place[1] or its_machine)].run("root", checked)
        if "On the admin machine, as your own user, in the directory that has the wheel" in text:
            return self.machines[ADMIN].run(USER, checked)
        assert "as root" not in text, f"the manual does not say where root runs this:\n{code}"
        return self.admin(checked)


class Application:
    """Writes numbers to `orders` in the background, and checks that the acknowledged ones can be read."""

    def __init__(self, site: Site, directory: Path) -> None:
        self._site, self._output = site, directory / "acknowledged"
        self._process: subprocess.Popen[bytes] | None = None
        self._secured = False
        self._lost: set[str] = set()

    def start(self, *, secured: bool = True) -> None:
        self.stop()
        self._secured = secured
        source = shlex.quote(Path(numbered_orders.__file__).read_text())
        if secured:
            script = self._site.in_admin_shell(f"python -c {source} shop/client.toml")
            command = self._site.machines[ADMIN].command(USER, script)
        else:
            command = self._site.machines[1].command("root", f"/opt/flyq/bin/python -c {source}")
        with self._output.open("ab") as output:
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output)
        self._wait_for_writes()

    def stop(self) -> None:
        if self._process is not None:
            self._process.communicate(timeout=TIMEOUT)
            self._process = None

    def acknowledged(self) -> set[str]:
        return set(self._output.read_text().split("\n")[:-1]) - self._lost

    def expect_only(self, backed_up: set[str]) -> None:
        """Accept the loss of the records that were acknowledged after a backup began."""
        self._lost = self.acknowledged() - backed_up

    def _wait_for_writes(self) -> None:
        """Wait until every partition has acknowledged another record."""
        before, deadline = self.acknowledged(), time.monotonic() + TIMEOUT
        while len({line.split()[0] for line in self.acknowledged() - before}) < 3:
            assert self._process.poll() is None, "a write failed"
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def check(self) -> None:
        """Check that writes succeed, and that each acknowledged record is at its offset, once and in order."""
        self._wait_for_writes()
        acknowledged = self.acknowledged()
        command = r"flyq consume orders -o start -e -f 'record %p %o %v\n'"
        if self._secured:
            output = self._site.admin(f"{command} --config shop/client.toml")
        else:
            output = self._site.machines[1].run("root", command)
        lines = re.findall(r"(?m)^record (.*)", output)
        assert acknowledged - set(lines) == set()
        records = [line.split() for line in lines]
        assert [value for _, _, value in records].count("first") == 1
        for partition in "012":
            numbers = [int(value) for found, _, value in records if found == partition and value.isdigit()]
            assert numbers == sorted(set(numbers))


@pytest.fixture
def site(tmp_path, build_once):
    require_privileges("ip", "nsenter", "unshare", "setpriv", "ssh", "openssl")
    [wheel] = distributions(build_once).glob("*.whl")
    with (
        memory_disk(tmp_path / "machines") as directory,
        Network(0, "10.0.0") as network,
        contextlib.closing(Site(directory, network, wheel)) as site,
    ):
        yield site


@pytest.fixture
def application(site, tmp_path):
    application = Application(site, tmp_path)
    yield application
    application.stop()


def start_plain(site: Site, application: Application) -> None:
    site.boot(ADMIN, 1)
    site.follow(GUIDE, "Prepare the machines")
    site.follow(GUIDE, "Save the scripts")
    site.follow(GUIDE, "Start a plain broker")
    site.admin("sed -i '/python3 -m venv /d; /pip install /d' install-flyq.sh")
    application.start(secured=False)


def secure(site: Site, application: Application) -> None:
    site.follow(GUIDE, "Secure the broker")
    assert not list(site.machines[1].root.rglob("authority.key"))
    site.follow(GUIDE, "Give an application access")
    site.follow(GUIDE, "The application's client.toml")
    site.follow(GUIDE, "Try the login")
    [(_, shown)] = blocks(GUIDE, "The application's client.toml", "toml")
    written = tomllib.loads(site.admin("cat shop/client.toml"))["client"]
    assert written == tomllib.loads(shown)["client"] | {"password": site.admin("cat shop/password").strip()}
    site.admin("if FLYQ_CLIENT__PASSWORD=wrong flyq consume orders -e --config shop/client.toml; then exit 1; fi")
    application.start()
    site.follow(GUIDE, "Change settings and stop")


def grow(site: Site, application: Application) -> None:
    site.boot(2, 3)
    site.follow(GUIDE, "Grow to three brokers")
    assert_survives_each_loss(site)
    site.follow(GUIDE, "The application's client.toml")


def assert_survives_each_loss(site: Site) -> None:
    """A stall of the test machine can take a replica out of the ISR for a moment, so this waits for the finding."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        findings = json.loads(site.admin("flyq doctor --format json"))["findings"]
        found = [(finding["severity"], finding["what"]) for finding in findings if finding["code"] == "broker-loss"]
        if found == [("ok", "loss of broker 1 or 2 or 3")]:
            return
        assert time.monotonic() < deadline, findings


def renew(site: Site, application: Application) -> None:
    def serials() -> list[str]:
        return site.admin("for id in 1 2 3; do openssl x509 -noout -serial -in new/$id/node.pem; done").split()

    old = serials()
    site.follow("operations/certificates.md", "Renewing a certificate")
    for number, serial in enumerate(serials(), start=1):
        assert serial not in old
        presented = f"openssl s_client -connect 10.0.0.{number}:7171 | openssl x509 -noout -serial"
        site.admin(f'until [ "$({presented})" = {serial} ]; do sleep 0.5; done')

    show_process = "systemctl show --property=MainPID flyq"
    before = site.machines[1].run("root", f"{show_process}; systemctl reload flyq")
    application.check()
    assert site.machines[1].run("root", show_process) == before


def replace(site: Site, application: Application) -> None:
    site.machines[1].destroy()
    site.boot(9)
    application.check()
    site.admin("until flyq admin brokers list | grep '^ *1 .* fenced '; do sleep 1; done")
    site.follow(SCALING, "Replacing a broker")
    assert_survives_each_loss(site)
    site.follow(GUIDE, "The application's client.toml")
    assert "10.0.0.9:7171" in site.admin("cat shop/client.toml")


def first_backup(site: Site, application: Application) -> None:
    site.follow(GUIDE, "Take the first backup")


def back_up_and_restore(site: Site, application: Application) -> None:
    backed_up = application.acknowledged()
    site.follow(BACKUP, "Create a backup")
    application.check()
    application.stop()
    application.expect_only(backed_up)

    site.machines[9].destroy()
    for number in (2, 3):
        site.follow(SCALING, "Clearing a machine", number)
    site.boot(1)
    site.follow(BACKUP, "1. Create a new cluster")
    site.follow(DEPLOY, "On separate machines")
    site.follow(BACKUP, "2. Restore the backup")
    site.follow(GUIDE, "The application's client.toml")
    application.start()
    site.follow(BACKUP, "4. Take over the backups")
    assert_survives_each_loss(site)


def test_from_one_plain_broker_to_a_restored_cluster(site, application):
    for stage in (start_plain, secure, grow, renew, replace, first_backup, back_up_and_restore):
        stage(site, application)
        application.check()

    sections = set(HEADING.findall((ROOT / "docs" / GUIDE).read_text())) - {"The admin shell"}
    assert sections == {heading for page, heading in site.followed if page == GUIDE}


def test_a_second_broker_on_each_machine(site):
    def placement_findings() -> list[tuple[str, str]]:
        findings = json.loads(site.admin("flyq doctor --format json"))["findings"]
        return [(finding["severity"], finding["seen"]) for finding in findings if finding["code"] == "rack-placement"]

    site.boot(ADMIN, 1)
    site.follow(GUIDE, "Prepare the machines")
    site.follow(GUIDE, "Save the scripts")
    site.admin("sh install-flyq.sh 10.0.0.1; sed -i '/python3 -m venv /d; /pip install /d' install-flyq.sh")
    site.boot(2, 3)
    site.follow(DEPLOY, "On separate machines")
    site.admin("flyq admin topics create orders --partitions 6; seq 60 | flyq produce orders")
    assert "several replicas on host" in site.admin("flyq admin brokers add 4@10.0.0.1 --dir new --dry-run")

    for heading in ("1. Give each host a rack", "2. Add the brokers", "3. Move partitions to them"):
        site.follow(LARGE_HOSTS, heading)
    assert placement_findings() == [("ok", "voters and replicas are spread over 3 racks")]
    brokers = json.loads(site.admin("flyq admin brokers list --format json"))["brokers"]
    assert [(it["port"], it["replicas"] > 0) for it in brokers] == [(7171, True)] * 3 + [(7271, True)] * 3
    site.machines[1].run("root", "systemctl reload flyq@4; test -d /var/lib/flyq-4/data/raft")
    site.admin("if sh start-broker.sh --instance 4 10.0.0.1; then exit 1; fi")

    site.machines[1].destroy()
    site.admin("until [ $(flyq admin brokers list | grep -c ' fenced ') = 2 ]; do sleep 1; done")
    site.admin("seq 61 120 | flyq produce orders")
    records = re.findall(r"(?m)^record (.*)", site.admin(r"flyq consume orders -o start -e -f 'record %v\n'"))
    assert sorted(map(int, records)) == list(range(1, 121))
