"""The import paths, parameters, commands, flags, settings, routes and metrics of the manual exist."""

import pkgutil

import pytest

from tests.compat.signatures import DJANGO_TASKS, ROOT, describe, is_compatible, paths_in, read_snapshot, user_pages

# `inspect` cannot read the signature of every compiled method.
pytestmark = pytest.mark.interpreted


def resolves(path: str) -> bool:
    if path.startswith(f"{DJANGO_TASKS}."):  # look for the name in `__all__`
        return f'"{path.rpartition(".")[2]}"' in (ROOT / "flyq/tasks/django/__init__.py").read_text()
    try:
        pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return path == DJANGO_TASKS
    return True


@pytest.mark.slow
def test_the_names_of_the_last_release_still_exist() -> None:
    released = read_snapshot()
    paths = [key.removeprefix("import ") for key in released if key.startswith("import ")]
    current = describe(filter(resolves, paths))
    advice = "if the break is deliberate, see Compatibility in CONTRIBUTING.md"
    assert not released.keys() - current.keys(), advice
    assert not {key: (old, current[key]) for key, old in released.items() if not is_compatible(old, current[key])}, (
        advice
    )


@pytest.mark.slow
def test_every_import_path_in_the_manual_resolves() -> None:
    shown = {path: page.name for page in user_pages() for path in paths_in(page.read_text())}
    assert {"flyq.connect", "flyq.testing.container.FlyqContainer", f"{DJANGO_TASKS}.Backend"} <= shown.keys()
    assert {path: page for path, page in shown.items() if not resolves(path)} == {}


def test_import_paths_are_found_in_prose_and_code() -> None:
    text = "Call `flyq.a.b`. Edit flyq.toml.\nfrom flyq.c import d, e as f\nfrom flyq import (\n    g,\n)\n"
    assert paths_in(text) == {"flyq.a.b", "flyq.c", "flyq.c.d", "flyq.c.e", "flyq.g"}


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
