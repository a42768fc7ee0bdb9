"""A pytest plugin that selects tests by their tier, their part and the build of FlyQ that they need.

Each worker collects every file, so a file that cannot contain a selected test is not imported.
"""

import re
import zlib

import pytest

from flyq._build import COMPILED_CORE

TIERS = ("fast", "slow", "extended", "heavy")
PARTS = (1, 2, 3)
_NOT_FAST = ("slow", "extended", "heavy", "privileged")
_ANY_NOT_FAST = re.compile(rf"mark\.({'|'.join(_NOT_FAST)})\b")
_MODULE_MARKERS = re.compile(r"^pytestmark = (\[[^\]]*\]|.*)", re.MULTILINE)


def pytest_addoption(parser):
    parser.addoption("--tier", action="append", choices=TIERS, help="run only this tier; may be repeated")
    parser.addoption("--part", type=int, choices=PARTS, help="run only this part of the files")
    parser.addoption("--interpreted", action="store_true", help="run only the tests that need the source")


def part_of(path):
    return PARTS[zlib.crc32(path.name.encode()) % len(PARTS)]


def tier_of(markers):
    if "heavy" in markers:
        return "heavy"
    if "extended" in markers:
        return "extended"
    return "fast" if markers.isdisjoint(_NOT_FAST) else "slow"


def _module_markers(text):
    """Return the markers that a file's text gives to all of its tests."""
    found = re.findall(r"pytest\.mark\.(\w+)", " ".join(_MODULE_MARKERS.findall(text)))
    return set(found) & {*_NOT_FAST, "interpreted"}


def may_have_tier(text, tiers):
    """Return whether a file with this text can contain a test of one of `tiers`."""
    if TIERS.index(tier_of(_module_markers(text))) > max(map(TIERS.index, tiers)):
        return False
    return "fast" in tiers or bool(_ANY_NOT_FAST.search(text))


def pytest_ignore_collect(collection_path, config):
    if not collection_path.match("test_*.py"):
        return None
    options, text = config.option, collection_path.read_text("utf-8")
    markers = _module_markers(text)
    is_ignored = (
        options.part not in (None, part_of(collection_path))
        or (options.tier and not may_have_tier(text, options.tier))
        or (options.interpreted and "mark.interpreted" not in text)
        or (COMPILED_CORE and "interpreted" in markers)
    )
    return True if is_ignored else None


def _kept_cases(cases, *texts, first=0):
    """Return the cases that an `extended_except` marker names by a part of their ID, or by their position."""
    kept = cases[:first]
    for text in texts:
        matches = [case for case in cases if text in case.callspec.id]
        if not matches:
            pytest.fail(f"extended_except: no case of {cases[0].originalname} has {text!r} in its ID", pytrace=False)
        kept += matches
    if not kept:
        pytest.fail(f"extended_except keeps no case of {cases[0].originalname}; use `extended`", pytrace=False)
    return kept


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    """Apply `extended_except` here, where a test has all its cases, whichever ones the command line names."""
    cases = yield
    if cases and isinstance(cases, list) and (marker := cases[0].get_closest_marker("extended_except")):
        kept = _kept_cases(cases, *marker.args, **marker.kwargs)
        for case in cases:
            if case not in kept:
                case.add_marker("extended")
    return cases


def _is_selected(item, text, module_markers):
    options, markers = item.config.option, module_markers | {marker.name for marker in item.iter_markers()}
    is_interpreted = "interpreted" in markers
    if is_interpreted and "mark.interpreted" not in text:
        raise pytest.UsageError(f"{item.nodeid} must get the marker `interpreted` in its own file, or it is never run")
    if (tier := tier_of(markers)) != "fast" and not _ANY_NOT_FAST.search(text):
        raise pytest.UsageError(f"{item.nodeid} must get the marker `{tier}` in its own file, or it is never run")
    return (
        tier in (options.tier or TIERS)
        and options.part in (None, part_of(item.path))
        and not (COMPILED_CORE if is_interpreted else options.interpreted)
    )


def pytest_collection_modifyitems(config, items):
    """A file's text counts here too, so that a test that one selection ignores is always in another."""
    texts = {path: path.read_text("utf-8") for path in {item.path for item in items}}
    markers = {path: _module_markers(text) for path, text in texts.items()}
    selected, deselected = [], []
    for item in items:
        (selected if _is_selected(item, texts[item.path], markers[item.path]) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def pytest_sessionfinish(session):
    """A part need not have a test that is marked `interpreted`."""
    options = session.config.option
    if options.part and options.interpreted and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
