"""Released import paths, signatures, commands and flags still exist."""

import json
import pkgutil

import pytest

from tests.compat.signatures import PATHS, describe, is_compatible
from tests.compat.versions import HERE, Version

PINNED = json.loads((HERE / "signatures.json").read_text())


def test_import_paths_resolve() -> None:
    for path in PATHS:
        assert pkgutil.resolve_name(path) is not None


def test_released_calls_and_commands_still_fit() -> None:
    current = describe()
    assert not PINNED.keys() - current.keys()
    assert not {name: (old, current[name]) for name, old in PINNED.items() if not is_compatible(old, current[name])}


async def test_pinned_signatures_are_those_of_the_release(release: Version) -> None:
    assert json.loads(await release.run("signatures")) == PINNED


@pytest.mark.parametrize(
    ("new", "compatible"),
    [
        ("a b? -c?", True),
        ("a? b? d? -e? -c?", True),
        ("a b? c?", True),
        ("x b? -c?", False),
        ("a d? b? -c?", False),
        ("a b -c?", False),
        ("a -b? -c?", False),
        ("a b?", False),
        ("a b? -c? -d", False),
    ],
)
def test_signature_comparison(new: str, compatible: bool) -> None:
    assert is_compatible(["a", "b?", "-c?"], new.split()) is compatible
