"""Remove each clause of each guard in guards.toml; a fast test must detect it."""

from __future__ import annotations

import argparse
import json
import os
import sys
from multiprocessing import forkserver
from unittest import mock

import pytest

from tests.runners.guards.campaign import Campaign
from tests.runners.guards.catalogue import EQUIVALENT, GUARDS
from tests.runners.guards.clauses import Switch
from tests.runners.selection.call_map import CallMap
from tests.support.commands import CHECKOUT

DETECTED = CHECKOUT / "build" / "guard-mutants.json"
"""The test that last detected each mutant. It only decides which test runs first."""


class _Settings:
    """A pytest plugin that omits work that cannot change an outcome."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> None:
        from hypothesis import Phase, settings  # pytest must import its plugins first

        settings.register_profile("guards", settings.default, phases=(Phase.explicit, Phase.generate))
        settings.load_profile("guards")


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.runners.guards", description=__doc__)
    parser.add_argument("paths", nargs="*", metavar="PATH", help="run only these test files or directories")
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="select the guards by FILE::FUNCTION")
    parser.add_argument("--list", action="store_true", help="print the mutants, and run nothing")
    return parser.parse_args()


def _problems(switch: Switch, campaign: Campaign, only: list[str]) -> list[str]:
    problems = [f"fails without a mutant: {test}: {problem}" for test, problem in campaign.failing.items()]
    for mutant in switch.mutants:
        name = str(mutant)
        if name in EQUIVALENT and name in campaign.detected:
            problems.append(f"listed as equivalent, but {campaign.detected[name]} detects it: {name}")
        elif name not in EQUIVALENT and name not in campaign.detected:
            problems.append(f"survived {campaign.tried[name]} tests: {name} (line {mutant.line})")
    unknown = EQUIVALENT - set(map(str, switch.mutants))
    return problems + [
        f"listed as equivalent, but does not exist: {name}"
        for name in sorted(unknown)
        if any(text in name.partition(": ")[0] for text in only)
    ]


def main() -> int:
    arguments, switch = _arguments(), Switch()
    guards = [guard for guard in GUARDS if any(text in str(guard) for text in arguments.only)]
    if not guards:
        sys.exit("--only selects no guard of tests/runners/guards/guards.toml")
    if any(guard.is_compiled for guard in guards):
        os.execve(sys.executable, sys.orig_argv, os.environ | {"FLYQ_NO_EXTENSIONS": "1"})  # noqa: S606
    for guard in guards:
        switch.instrument(guard)
    if arguments.list:
        print(*switch.mutants, sep="\n")
        return 0
    earlier = json.loads(DETECTED.read_text("utf-8")) if DETECTED.exists() else {}
    campaign = Campaign(switch, EQUIVALENT, earlier, CallMap().entries("fast"))
    options = ["--tier=fast", "--quiet", "-p", "no:cacheprovider"]
    # Each fork would start a fork server in advance, which few fast tests use.
    with mock.patch.object(forkserver, "ensure_running"):
        status = pytest.main([*options, *arguments.paths], [_Settings(), campaign])
    DETECTED.parent.mkdir(exist_ok=True)
    DETECTED.write_text(json.dumps(earlier | campaign.detected, indent=1), "utf-8")
    if status != pytest.ExitCode.OK:
        return status
    problems = _problems(switch, campaign, arguments.only)
    equivalent = sum(str(mutant) in EQUIVALENT for mutant in switch.mutants)
    counts = f"{len(switch.mutants)} mutants, {len(campaign.detected)} detected, {equivalent} listed as equivalent"
    print(*problems, f"{len(guards)} guards, {counts}; {sum(os.times()[:4]):.0f} s of CPU time", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
