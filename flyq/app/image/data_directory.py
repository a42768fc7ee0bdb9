"""Where a broker from the `KAFKA_*` variables keeps its data. Writes nothing."""

from __future__ import annotations

import os

from flyq.app.config import Override
from flyq.app.image.kafka_variables import Variable
from flyq.host import machine
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import ConfigError, ForeignFolder, ReadOnlyFolder
from flyq.storage.datadir.directory import DIRECTORY_META

VOLUME = "/var/lib/flyq"
KAFKA_VOLUMES = {
    "/var/lib/kafka/data": "/var/lib/kafka/data",
    "/var/lib/kafka": "/var/lib/kafka/data",
    "/bitnami/kafka/data": "/bitnami/kafka/data",
    "/bitnami/kafka": "/bitnami/kafka/data",
    "/bitnami": "/bitnami/kafka/data",
    "/kafka": "/kafka",
    **{path: path for path in ("/tmp/kafka-logs", "/tmp/kraft-combined-logs")},  # noqa: S108 - only if mounted
}
"""Where the users of Kafka's images mount a volume, and the data directory in it."""
_KAFKA_FILES = ("meta.properties", "__cluster_metadata-0", "recovery-point-offset-checkpoint")


def home_directory() -> str:
    """Return the image's own volume, or the current directory outside the image."""
    return VOLUME if OsFileSystem().is_dir(VOLUME) else os.getcwd()


def choose_data_directory(log_dirs: Variable | None, warnings: list[str]) -> Override:
    """Return the directory that `log_dirs` names, or else the one with data, or else a volume's."""
    if log_dirs is None or not log_dirs.items():
        origins, volumes = _default_directories(), _volumes()
        for_new_data = KAFKA_VOLUMES[volumes[0]] if volumes else next(iter(origins))
        path = next(filter(_may_hold_data, origins), for_new_data)
        return origins[path], "broker.data_dir", path
    first, *others = log_dirs.items()
    for other in others:
        _refuse_kafka_files(other)
    if others:
        warnings.append(f"FlyQ has one data directory, so only {first} of {log_dirs.name} is used")
    return f"environment {log_dirs.name}", "broker.data_dir", first


def check_data_directory(path: str) -> list[str]:
    """Return warnings about the data and the volumes that a broker with this directory does not use.

    Raises:
        ConfigError: A volume for Kafka's data is mounted, but a new broker would keep its data outside every volume.
        ForeignFolder: Kafka has used the directory.
        ReadOnlyFolder: This user cannot write to it.
    """
    _refuse_kafka_files(path)
    # The image's volumes are writable for every user, but what a broker has stored in them is not.
    if blocking := machine.unwritable_directory(path) or machine.unwritable_directory(f"{path}/raft"):
        user = os.geteuid()
        command = f"`chown -R {user} {path}`" if OsFileSystem().exists(path) else f"`chown {user}` on it"
        raise ReadOnlyFolder(
            f"the data directory {path} cannot be used, because user id {user} cannot write to {blocking}; mount it "
            f"read-write and run {command}, or set the container's user to its owner"
        )
    real = os.path.realpath(path)
    warnings = [
        f"{other} may also hold a broker's data, but {path} is used; to choose, set KAFKA_LOG_DIRS"
        for other in _default_directories()
        if os.path.realpath(other) != real and _may_hold_data(other)
    ]
    volumes = _volumes()
    if volumes and not any(f"{real}/".startswith(f"{volume}/") for volume in volumes):
        if not _may_hold_data(path) and not _is_on_a_mount(real):
            raise ConfigError(
                f"the data directory {path} is not on the volume at {volumes[0]}, so its records would be lost with "
                f"the container; set KAFKA_LOG_DIRS to {KAFKA_VOLUMES[volumes[0]]}, or remove the volume"
            )
        warnings.append(
            f"the volume at {volumes[0]} keeps no data, because the data directory is {path}; to use the volume, "
            f"stop the broker, move the files to {KAFKA_VOLUMES[volumes[0]]}, and set KAFKA_LOG_DIRS to that"
        )
    return warnings


def _is_on_a_mount(path: str) -> bool:
    """The container's root does not count."""
    parent = os.path.dirname(path)
    return parent != path and (machine.is_mount(path) or _is_on_a_mount(parent))


def _volumes() -> list[str]:
    return list(filter(machine.is_mount, KAFKA_VOLUMES))


def _default_directories() -> dict[str, str]:
    """Return the origin of each directory that can have data without `KAFKA_LOG_DIRS`, in order of precedence.

    Release 0.6.0 missed the volumes on their parent's device, so these come after the directory that it used instead.
    """
    volumes = _volumes()
    on_own_device = list(filter(machine.has_own_device, volumes))
    origins: dict[str, str] = {}
    for volume in on_own_device:
        origins.setdefault(KAFKA_VOLUMES[volume], f"volume {volume}")
    origins[f"{home_directory()}/data"] = "default"
    for volume in volumes:
        origins.setdefault(KAFKA_VOLUMES[volume], f"volume {volume}")
    return origins


def _may_hold_data(path: str) -> bool:
    try:
        return not {DIRECTORY_META, "raft"}.isdisjoint(OsFileSystem().list_dir(path))
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError:  # such as another user's data, which must not be taken for an empty directory
        return True


def _refuse_kafka_files(path: str) -> None:
    fs = OsFileSystem()
    try:
        # wurstmeister's image writes to kafka-logs-HOST inside its volume.
        inner = [f"{path}/{name}" for name in fs.list_dir(path) if name.startswith("kafka-logs")]
    except OSError:  # a missing directory is created, and an inaccessible one is reported later
        inner = []
    for file in (f"{directory}/{name}" for directory in (path, *inner) for name in _KAFKA_FILES):
        if fs.exists(file):
            raise ForeignFolder(
                f"{file} is Kafka's, and FlyQ cannot read Kafka's files; nothing was changed. Give FlyQ an empty "
                "volume, and copy the records from the running Kafka with `flyq admin import-kafka`"
            )
