"""`cluster init` with `--like` and `--rack`, and the files that settings name."""

import shutil
from pathlib import Path

import pytest

from flyq.app.config import load_config
from flyq.app.offline.config_file import ConfigFile
from flyq.cli.root import run
from flyq.host.os_filesystem import OsFileSystem
from flyq.security.tls.certificates import host_names
from flyq.storage.datadir.directory import write_directory_meta

pytestmark = pytest.mark.slow

THREE = "1@127.0.0.2,2@127.0.0.3,3@127.0.0.3:8171:8172:8173"
LIKE = "admin cluster init --dir new --like old --brokers 1@127.0.0.2"
SSO = {"oauth.sso.issuer": "https://sso.test", "oauth.sso.audience": "flyq", "oauth.sso.principals": "sub=*"}


@pytest.fixture
def flyq(tmp_path, monkeypatch, capsys):
    def command(line, code=0):
        result, printed = run(line.split()), capsys.readouterr().err
        assert result == code, printed
        return printed

    monkeypatch.chdir(tmp_path)
    command("admin cluster init --dir old --cluster-id blue --brokers 1@127.0.0.1 --name mq.test --kafka-port 9192")
    return command


def configure(values, path="old/1/flyq.toml"):
    Path(path).write_bytes(ConfigFile(path, ConfigFile.read(path).values | values).encode())


def config(directory="new/1"):
    return load_config(f"{directory}/flyq.toml", {}, {})[0]


def read(path):
    return Path(path).read_bytes()


def test_a_new_brokers_directory_needs_nothing_from_the_saved_one(flyq):
    Path("old/1/rules/shared").mkdir(parents=True)
    Path("old/1/rules/shared/order.json").write_text("{}")
    Path("old/1/token").write_text("secret")
    shutil.copy("old/authority.pem", "old/sso.pem")
    configure(SSO | {"oauth.sso.authority": "../sso.pem", "oauth.sso.token_file": str(Path("old/1/token").absolute())})
    configure({"validation.folder": "rules", "listen.client_authority": "authority.pem", "log.retention_ms": "1s"})
    flyq(f"{LIKE} --dry-run")
    assert not Path("new").exists()
    printed = flyq(f"admin cluster init --dir new --like old --brokers {THREE}")
    assert all("host" in line for line in printed.splitlines() if "warning" in line), "two brokers share one"
    assert read("new/authority.key") == read("old/authority.key")
    assert read("new/3/authority.pem") == read("old/authority.pem")
    assert read("new/1/first-user") != read("old/1/first-user")
    Path("new/3").rename("moved")
    for directory in ("old", "new"):
        shutil.rmtree(directory)
    assert "warning" not in flyq("config check moved/flyq.toml")
    new = config("moved")
    assert (new.log.retention_ms, new.kafka.port) == (1000, 9193) and new.broker.cluster_id != "blue"
    assert "mq.test" in host_names(read("moved/node.pem"))
    assert read(f"{new.validation.folder}/shared/order.json") == b"{}"
    assert Path(new.oauth["sso"].token_file).stat().st_mode & 0o777 == 0o600


def test_the_old_brokers_key_and_addresses_stay_behind(flyq):
    Path("old/1/order.json").write_text("{}")
    outside = {"host": "0.0.0.0", "port": 7181, "advertise": "old.test", "certificate": "node.pem", "key": "node.key"}
    configure({f"listeners.outside.{key}": value for key, value in outside.items()} | {"validation.folder": "."})
    configure({"listen.advertise": "old.test:7171", "broker.rack": "a", "client.password": "secret"})
    printed = flyq(f"admin cluster init --dir new --like old --brokers {THREE}")
    assert all(text in printed for text in ("listen.advertise", "listeners.outside.advertise", "pass --rack"))
    assert read("old/1/node.key") not in [read(path) for path in Path("new").rglob("*") if path.is_file()]
    assert not any(text in read("new/1/flyq.toml") for text in (b"old.test", b"secret", b"rack"))
    assert [path.name for path in Path(config().validation.folder).iterdir()] == ["order.json"]
    assert config("new/3").additional_listeners()[0].client == (7182, "127.0.0.3", None)
    flyq("config check new/3/flyq.toml")


def test_a_ca_that_was_added_to_the_brokers_own_is_kept(flyq):
    Path("old/1/authority.pem").write_bytes(bundle := 2 * read("old/authority.pem"))
    configure(SSO | {"oauth.sso.authority": "authority.pem"})
    flyq(LIKE)
    assert read(config().oauth["sso"].authority) == bundle


def test_files_that_are_not_copied_are_named(flyq, tmp_path):
    Path("renewed").write_text("secret")
    paths = {"oauth.sso.token_file": f"{tmp_path}/renewed", "oauth.sso.authority": "missing.pem"}
    configure(SSO | paths)
    printed = flyq(LIKE)
    assert all(key in printed for key in paths)
    assert paths.items() <= ConfigFile.read("new/1/flyq.toml").values.items()


@pytest.mark.parametrize("saved", ["sso.pem", "old/1/oauth-sso-authority.pem"])
def test_a_file_with_an_absolute_path_travels(flyq, tmp_path, saved):
    shutil.copy("old/authority.pem", saved)
    configure(SSO | {"oauth.sso.authority": f"{tmp_path}/sso.pem"})
    assert "does not follow changes" in flyq(LIKE)
    Path(saved).unlink()
    assert read(config().oauth["sso"].authority) == read("old/authority.pem")


def test_a_lost_client_ca_is_reported_with_its_setting(flyq, tmp_path):
    configure({"listen.client_authority": f"{tmp_path}/lost.pem"})
    assert "change listen.client_authority in" in flyq(LIKE, 2)


def test_refusals_write_nothing(flyq):
    flyq("admin cluster init --dir second --like old --brokers 1@127.0.0.1 --cluster-id green")
    for used in ("blue", "green"):
        assert "as peers" in flyq(f"{LIKE} --like second --cluster-id {used}", 2)
    flyq("admin cluster init --dir other --brokers 2@127.0.0.1")
    Path("old/authority.key").unlink()
    assert "--like must contain" in flyq(LIKE, 2)
    shutil.copy("other/authority.key", "old")
    assert "key of authority.pem" in flyq(LIKE, 2)
    shutil.copy("other/authority.pem", "old")
    assert "not the cluster's CA" in flyq(LIKE, 2)
    shutil.move("other/2", "old")
    assert "different clusters" in flyq(LIKE, 2)
    assert not Path("new").exists()
    assert "only its CA is used" in flyq(f"{LIKE} --like other")


def test_config_check_reads_every_file(flyq):
    keys = "oauth.sso.authority", "oauth.sso.token_file", "validation.folder", "broker.first_user", "client.token_file"
    configure(SSO | dict.fromkeys(keys, "missing"))
    printed = flyq("config check old/1/flyq.toml")
    assert all(f"{key}: old/1/missing cannot be read" in printed for key in keys)
    write_directory_meta(OsFileSystem(), "old/1/data", "blue", 1)
    configure({"oauth.sso.authority": "flyq.toml"})
    printed = flyq("config check old/1/flyq.toml")
    assert "the CA certificate cannot be read" in printed and "first_user" not in printed


@pytest.mark.parametrize(("given", "racks"), [("a,b,c", "abc"), ("a --rack b --rack a", "aba"), ("a", "aaa")])
def test_racks(flyq, given, racks):
    init = f"admin cluster init --dir new --brokers {THREE} --rack"
    for wrong in ("a,b", "a,,b", "\u00e9", "a" * 101):
        assert "rack" in flyq(f"{init} {wrong}", 2)
    assert ("does not survive the loss of rack 'a'" in flyq(f"{init} {given}")) == (racks != "abc")
    assert [config(f"new/{number}").broker.rack for number in (1, 2, 3)] == list(racks)
