"""`cluster secure` on files: what it keeps, refusals, and an interruption at every step."""

from __future__ import annotations

import errno
import itertools
import re
import shutil
from pathlib import Path

import pytest
from msgspec.structs import astuple

from flyq.app.config import load_config
from flyq.app.offline.client_file import ClientFile
from flyq.app.offline.secure import SecureRequest, SecureResult, secure
from flyq.app.offline.superuser import has_password
from flyq.app.tls import check_tls_files
from flyq.broker.cluster.voter_check import stored_image
from flyq.metadata.commands.security_commands import AclEntry, AlterAcls, CreateUser, Scram
from flyq.metadata.controller.security import super_users
from flyq.model.errors import ConfigError, DataFolderLocked, UsageError
from flyq.model.security import Operation, ResourceKind
from flyq.raft.store.store import check_mode
from flyq.security.authn.verifier import new_credentials
from tests.support.brokers.stopped_brokers import FS, NOW, address, contents, run_until, stopped_cluster
from tests.support.metadata.cluster import MetadataCluster
from tests.support.ownership import GROUP, USER, give_away, needs_root, owners

pytestmark = pytest.mark.slow


def run(root: Path, source: str = "1/flyq.toml", out: str = "new", *, dry_run: bool = False, **options) -> SecureResult:
    request = SecureRequest(f"{root}/{source}", f"{root}/{out}", **({"address": address(1)} | options))
    return secure(FS, request, NOW, dry_run=dry_run)


def with_user(name: str, *acls: AclEntry):
    def prepare(metadata: MetadataCluster) -> None:
        metadata.do(CreateUser(name, 1, Scram(*astuple(new_credentials("old")[0]))))
        metadata.do(AlterAcls(add=list(acls)))

    return prepare


def assert_secured(root: Path, out: str = "new", user: str = "admin") -> None:
    config = load_config(f"{root}/{out}/1/flyq.toml", {}, {})[0]
    check_mode(FS, config.broker.data_dir, standalone=False)
    check_tls_files(config, pytest.fail)
    image, client = stored_image(FS, f"{config.broker.data_dir}/raft", "c"), ClientFile(FS, f"{root}/{out}").settings
    assert image.topics == ("orders",) and image.security.enabled
    assert super_users(image.security) == {f"User:{user}"}
    assert client.user == user and has_password(image, user, client.password)
    assert (root / out / "authority.pem").read_bytes() == (root / out / "1/authority.pem").read_bytes()


def test_users_acls_and_the_original_configuration_stay(tmp_path: Path) -> None:
    acl = AclEntry("User:shop", Operation.READ, ResourceKind.TOPIC, "orders")
    stopped_cluster(tmp_path, 1, standalone=True, prepare=with_user("shop", acl))
    original = (tmp_path / "1/flyq.toml").read_bytes()
    assert run(tmp_path).changed
    assert_secured(tmp_path)
    image = stored_image(FS, f"{tmp_path}/1/data/raft", "c")
    assert has_password(image, "shop", "old") and "User:shop" in [acl.principal for acl in image.security.acls]
    assert (tmp_path / "1/flyq.toml").read_bytes() == original
    with pytest.raises(ConfigError, match="cannot be started standalone"):
        check_mode(FS, f"{tmp_path}/1/data", standalone=True)
    before = contents(tmp_path)
    assert [run(tmp_path, source).changed for source in ("1/flyq.toml", "new/1/flyq.toml", "1/data")] == [False] * 3
    for options in ({"address": "1@127.0.0.2"}, {"names": ["other.test"]}, {"kafka": True}):
        with pytest.raises(UsageError, match="already secured"):
            run(tmp_path, **options)
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    ("principal", "kind", "expected"),
    [
        ("User:trial", ResourceKind.ALL, ["superusers .*: trial;", "allow User:trial all on all"]),
        ("User:*", ResourceKind.ALL, ["superusers .*: trial;", r"allow User:\* all on all"]),
        ("User:future", ResourceKind.ALL, ["allow User:future all on all"]),
        ("User:trial", ResourceKind.USER, ["administrators .*: trial;"]),
        ("User:trial", ResourceKind.TOPIC, []),
    ],
)
def test_existing_full_access_is_listed(
    tmp_path: Path, principal: str, kind: ResourceKind, expected: list[str]
) -> None:
    acl = AclEntry(principal, Operation.ALL, kind, "*")
    stopped_cluster(tmp_path, 1, standalone=True, prepare=with_user("trial", acl))
    for pattern, warning in zip(expected, run(tmp_path, dry_run=True).warnings, strict=True):
        assert re.search(pattern, warning)


def test_an_existing_admin_is_not_changed(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True, prepare=with_user("admin"))
    with pytest.raises(UsageError, match="--superuser"):
        run(tmp_path)
    run(tmp_path, superuser="root")
    assert_secured(tmp_path, user="root")
    assert has_password(stored_image(FS, f"{tmp_path}/1/data/raft", "c"), "admin", "old")


def test_an_acl_that_would_lock_the_superuser_out_is_refused(tmp_path: Path) -> None:
    deny = AclEntry("User:*", Operation.ALL, ResourceKind.ALL, "*", allow=False)
    stopped_cluster(tmp_path, 1, standalone=True, prepare=with_user("shop", deny))
    with pytest.raises(UsageError, match="would not be a superuser"):
        run(tmp_path)
    assert not (tmp_path / "new").exists()


def test_every_listener_gets_tls_and_keeps_its_port(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    (tmp_path / "1/flyq.toml").write_text(
        '[broker]\ndata_dir = "data"\n[listen]\nhost = "0.0.0.0"\nport = 8000\n[validation]\nfolder = "rules"\n'
        '[kafka]\nenabled = true\nadvertise = "kafka.test"\n'
        '[listeners.outer]\nkafka_port = 9999\nadvertise = "outer.test"\ntls = false\ninsecure = true\n'
    )
    config = run(tmp_path, address="1@broker.test").file.config()
    assert (config.listen.host, config.listen.advertise) == ("0.0.0.0", "broker.test:8000")
    assert (config.kafka.enabled, config.listen.insecure) == (True, False)
    assert config.additional_listeners()[0].tls.certificate == config.listen.certificate == "node.pem"
    assert config.validation.folder == f"{tmp_path}/1/rules"
    assert_secured(tmp_path)  # fails if the certificate lacks an advertised name


def test_refusals_and_dry_runs_change_nothing(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    stopped_cluster(tmp_path / "three", 3)
    (tmp_path / "three/authority.key").unlink()
    (tmp_path / "three/authority.pem").write_text("another CA")
    before = contents(tmp_path)
    assert run(tmp_path, dry_run=True).changed
    for options, reason in (
        ({"source": "three/1/flyq.toml"}, "Securing a running cluster"),
        ({"source": "three/2/data"}, r"also has the brokers \[1, 3\]"),
        ({"source": "three"}, "not the data directory of a broker that has run"),
        ({"out": "three"}, "already exists"),
        ({"address": address(2)}, "belongs to broker 1"),
        ({"kafka_port": 1002}, "already used"),
    ):
        with pytest.raises(UsageError, match=reason):
            run(tmp_path, **options)
    lock = FS.lock_directory(f"{tmp_path}/1/data")
    with pytest.raises(DataFolderLocked):
        run(tmp_path)
    lock.release()
    assert contents(tmp_path) == before and not (tmp_path / "new").exists()


@pytest.mark.parametrize(
    ("standalone", "error"),
    [
        pytest.param(True, None, id="killed"),
        pytest.param(True, OSError(errno.ENOSPC, "full"), id="full-disk", marks=pytest.mark.heavy),
        pytest.param(False, None, id="killed-in-place", marks=pytest.mark.heavy),
    ],
)
def test_an_interruption_at_any_step_can_be_resumed(tmp_path: Path, standalone: bool, error: OSError | None) -> None:
    stopped_cluster(tmp_path / "original", 1, standalone=standalone, prepare=with_user("shop"))
    root, out = tmp_path / "copy", "new" if standalone else "."
    for step in itertools.count():
        shutil.copytree(tmp_path / "original", root)
        finished = run_until(step, lambda: run(root, out=out), error)
        path = root / out / "1/flyq.toml"
        if path.exists() and "first_user" in path.read_text():
            assert_secured(root, out)
        run(root, out=out)
        assert_secured(root, out)
        if finished:
            break
        shutil.rmtree(root)
    assert step > 30


@needs_root
def test_root_leaves_the_data_to_its_owner(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    give_away(tmp_path / "1/data")
    run(tmp_path)
    assert owners(tmp_path / "1/data") == {(USER, GROUP)}
    assert (USER, GROUP) not in owners(tmp_path / "new")


def test_a_client_file_that_gains_the_password_becomes_private(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1)
    (tmp_path / "client.toml").chmod(0o644)
    assert not run(tmp_path, out=".").warnings
    assert (tmp_path / "client.toml").stat().st_mode & 0o777 == 0o600


def test_a_members_configuration_that_stays_without_tls_is_reported(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1)
    [warning] = run(tmp_path).warnings
    assert f"{tmp_path}/1/flyq.toml would still start the broker" in warning


def test_a_broker_that_leaves_loopback_stops_advertising_it(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    (tmp_path / "1/flyq.toml").write_text(
        '[broker]\ndata_dir = "data"\n[listen]\nadvertise = "localhost"\n'
        '[kafka]\nenabled = true\nadvertise = "127.0.0.1:9092"\n'
    )
    result = run(tmp_path, address="1@broker.test")
    assert (result.file.config().kafka.advertise, result.warnings) == ("", [])
    assert ClientFile(FS, f"{tmp_path}/new").servers == ["broker.test:7171"]


def test_a_second_run_does_not_claim_to_have_created_a_superuser(tmp_path: Path) -> None:
    stopped_cluster(tmp_path, 1, standalone=True)
    run(tmp_path)
    with pytest.raises(UsageError, match=r"already secured.*reset-password"):
        run(tmp_path, superuser="second")
    (tmp_path / "new/client.toml").unlink()
    with pytest.raises(UsageError, match=r"already secured.*reset-password"):
        run(tmp_path)
