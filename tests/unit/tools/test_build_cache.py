"""The cache that the builds of all clones share."""

import os

import pytest

from tools import build_cache, release
from tools.build_cache import BuildCache


@pytest.fixture
def built(tmp_path):
    (path := tmp_path / "module.so").write_bytes(b"0123456789")
    path.chmod(0o755)
    return path


def test_another_build_gets_a_copy_of_a_stored_file(tmp_path, built):
    BuildCache(str(tmp_path / "cache")).store("key", built)
    cache, target = BuildCache(str(tmp_path / "cache")), tmp_path / "other/clone/module.so"
    assert not cache.restore("other-key", target)
    for _ in range(2):
        assert cache.restore("key", target)
        assert (target.read_bytes(), target.stat().st_mode) == (built.read_bytes(), built.stat().st_mode)
        target.write_bytes(b"changed")


def test_only_the_least_recently_used_files_of_the_cache_are_deleted(tmp_path, built):
    cache, target = BuildCache(str(tmp_path), max_bytes=25), tmp_path / "target"
    for seconds, key in enumerate(["used", "unused"]):
        cache.store(key, built)
        os.utime(tmp_path / f"{key}.cached", (seconds, seconds))
    assert cache.restore("used", target)
    cache.store("new", built)
    assert {path.name for path in tmp_path.iterdir()} == {"used.cached", "new.cached", built.name, target.name}


def test_a_cache_that_cannot_be_written_only_warns(tmp_path, built, capsys):
    cache = BuildCache(str(built / "below-a-file"))
    cache.store("key", built)
    assert "set FLYQ_BUILD_CACHE to another directory" in capsys.readouterr().err
    assert not cache.restore("key", tmp_path / "target")


def test_the_variable_moves_the_cache_or_turns_it_off(tmp_path, built, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FLYQ_BUILD_CACHE", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", "/caches")
    assert build_cache.default_directory() == "/caches/flyq/build"
    monkeypatch.setenv("FLYQ_BUILD_CACHE", "relative")
    assert build_cache.default_directory() == os.path.abspath("relative")
    monkeypatch.setenv("FLYQ_BUILD_CACHE", "")
    BuildCache(build_cache.default_directory()).store("key", built)
    assert list(tmp_path.iterdir()) == [built]


def test_another_compiler_version_or_flag_is_another_toolchain(tmp_path, monkeypatch):
    monkeypatch.setenv("CC", str(compiler := tmp_path / "cc"))
    keys = []
    for version, flags in [(1, "-O1"), (2, "-O1"), (1, "-O2"), (1, "-O1")]:
        compiler.write_text(f"#!/bin/sh\necho {version}\n")
        compiler.chmod(0o700)
        monkeypatch.setenv("CFLAGS", flags)
        keys.append(build_cache.toolchain())
    assert [keys.index(key) for key in keys] == [0, 1, 2, 0]


def test_a_release_does_not_pass_the_cache_to_its_builds(monkeypatch):
    monkeypatch.setenv("FLYQ_BUILD_CACHE", "/cache")
    release.run("sh", "-c", '[ -z "${FLYQ_BUILD_CACHE+set}" ]')
