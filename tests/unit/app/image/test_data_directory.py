"""The choice of a data directory among the volumes of a container."""

from __future__ import annotations

import errno
import io
import os
from pathlib import Path

import pytest

from flyq.app.image import data_directory
from flyq.app.image.data_directory import check_data_directory, choose_data_directory
from flyq.app.image.kafka_variables import Variable
from flyq.host import machine, process
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError, ForeignFolder, ReadOnlyFolder

HOME, CONFLUENT, BITNAMI = "/var/lib/flyq/data", "/var/lib/kafka/data", "/bitnami/kafka/data"


class Container:
    """A container's file system below a temporary directory."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self._own_device: dict[str, bool] = {}
        (root / "var/lib/flyq").mkdir(parents=True)
        volumes = {f"{root}{mount}": f"{root}{path}" for mount, path in data_directory.KAFKA_VOLUMES.items()}
        monkeypatch.setattr(data_directory, "VOLUME", f"{root}/var/lib/flyq")
        monkeypatch.setattr(data_directory, "KAFKA_VOLUMES", volumes)
        monkeypatch.setattr(machine, "is_mount", self._own_device.__contains__)
        monkeypatch.setattr(machine, "has_own_device", self._own_device.get)

    def mount(self, path: str, *, own_device: bool = True) -> None:
        self._own_device[f"{self.root}{path}"] = own_device

    def write(self, path: str) -> None:
        (file := Path(f"{self.root}{path}")).parent.mkdir(parents=True, exist_ok=True)
        file.touch()

    def start(self, *log_dirs: str) -> tuple[str, list[str]]:
        """Return the data directory and the warnings, and check that finding them changes no file."""
        before, warnings = sorted(self.root.rglob("*")), []
        variable = Variable("KAFKA_LOG_DIRS", ", ".join(f"{self.root}{path}" for path in log_dirs))
        try:
            path = choose_data_directory(variable, warnings)[2]
            warnings += check_data_directory(path)
        finally:
            assert sorted(self.root.rglob("*")) == before
        return path.removeprefix(str(self.root)), [warning.replace(str(self.root), "") for warning in warnings]


@pytest.fixture
def container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Container:
    return Container(tmp_path.resolve(), monkeypatch)


@pytest.mark.parametrize("own_device", [True, False])
@pytest.mark.parametrize(
    ("mount", "log_dirs", "expected", "warning"),
    [
        ("", (), HOME, ""),
        (CONFLUENT, (), CONFLUENT, ""),
        ("/bitnami", (), BITNAMI, ""),
        ("/tmp/kraft-combined-logs", (), "/tmp/kraft-combined-logs", ""),  # noqa: S108 - below the test's directory
        ("/kafka", ("/kafka/logs",), "/kafka/logs", ""),
        ("", ("/first", "/second"), "/first", "only /first"),
    ],
)
def test_a_new_broker(
    container: Container, own_device: bool, mount: str, log_dirs, expected: str, warning: str
) -> None:
    container.mount(mount, own_device=own_device)
    path, warnings = container.start(*log_dirs)
    assert (path, [warning in found for found in warnings]) == (expected, [True] * bool(warning))


@pytest.mark.parametrize("own_device", [True, False])
@pytest.mark.parametrize("file", ["flyq.meta", "raft/journal"])
def test_an_empty_volume_does_not_hide_data(container: Container, own_device: bool, file: str) -> None:
    container.write(f"{HOME}/{file}")
    container.mount(CONFLUENT, own_device=own_device)
    path, [warning] = container.start()
    assert (path, f"the volume at {CONFLUENT} keeps no data" in warning) == (HOME, True)


def test_new_data_beside_the_volume_needs_a_volume_of_its_own(container: Container) -> None:
    container.mount("/kafka")
    with pytest.raises(ConfigError, match="would be lost with the container"):
        container.start("/kafka-logs/data")
    container.mount("/kafka-logs")
    _, [warning] = container.start("/kafka-logs/data")
    assert "the volume at /kafka keeps no data" in warning


def test_a_second_volume_does_not_hide_the_first(container: Container) -> None:
    container.mount("/bitnami", own_device=False)
    container.write(f"{BITNAMI}/flyq.meta")
    container.mount(CONFLUENT)
    assert container.start() == (BITNAMI, [])


@pytest.mark.parametrize(("own_device", "used", "other"), [(True, CONFLUENT, HOME), (False, HOME, CONFLUENT)])
def test_of_two_directories_with_data_the_released_choice_stays(container, own_device, used: str, other: str) -> None:
    container.mount(CONFLUENT, own_device=own_device)
    for directory in (used, other):
        container.write(f"{directory}/flyq.meta")
    for log_dirs, expected, unused in (((), used, other), ((other,), other, used)):
        path, warnings = container.start(*log_dirs)
        assert (path, warnings[0].startswith(f"{unused} may also hold a broker's data")) == (expected, True)


def test_another_users_data_is_not_taken_for_none(container: Container, monkeypatch: pytest.MonkeyPatch) -> None:
    def list_dir(_: OsFileSystem, path: str) -> list[str]:  # permissions do not stop root
        if path.endswith(HOME):
            raise PermissionError(errno.EACCES, "Permission denied")
        return []

    container.write(f"{HOME}/flyq.meta")
    container.mount(CONFLUENT, own_device=False)
    monkeypatch.setattr(OsFileSystem, "list_dir", list_dir)
    monkeypatch.setattr(os, "access", lambda path, _: not path.endswith(HOME))
    with pytest.raises(ReadOnlyFolder, match=f"user id {os.geteuid()} cannot write to {container.root}{HOME};"):
        container.start()


def test_another_users_data_in_a_writable_volume_names_the_user(container: Container, monkeypatch) -> None:
    container.mount(CONFLUENT)
    container.write(f"{CONFLUENT}/raft/journal")
    monkeypatch.setattr(os, "access", lambda path, _: not path.endswith("/raft"))
    with pytest.raises(ReadOnlyFolder, match=f"`chown -R {os.geteuid()} {container.root}{CONFLUENT}`"):
        container.start()


def test_a_directory_that_cannot_be_created_names_its_parent(container: Container, monkeypatch) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(ReadOnlyFolder, match=f"cannot write to {container.root};"):
        container.start("/new/data")


@pytest.mark.parametrize("name", ["meta.properties", "kafka-logs-c0ffee/meta.properties"])
@pytest.mark.parametrize("log_dirs", [(), ("/kafka",), ("/new", "/kafka")])
def test_kafkas_files_are_refused_untouched(container: Container, name: str, log_dirs: tuple[str, ...]) -> None:
    container.mount("/kafka")
    container.write(f"/kafka/{name}")
    with pytest.raises(ForeignFolder, match="import-kafka"):
        container.start(*log_dirs)


def test_a_bind_mount_on_the_same_device_is_a_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (volume := tmp_path / "a volume").mkdir()
    table = f"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 8:1 /srv {tmp_path}/a\\040volume rw - ext4 /dev/sda1 rw\n"
    monkeypatch.setattr(process, "open", lambda *_, **__: io.StringIO(table), raising=False)
    assert (machine.is_mount(str(volume)), machine.has_own_device(str(volume))) == (True, False)
    assert not machine.is_mount(str(tmp_path))
