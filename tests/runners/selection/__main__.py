"""`make test-changed`: run the test files that a change can reach, and record what they use for the next selection.

Arguments other than `--tier` and `--list` go to pytest.
"""

import argparse
import json
import os
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path

import pytest

from flyq._build import COMPILED_CORE
from tests.runners import run_parallel
from tests.runners.selection import recorder
from tests.runners.selection.call_map import CallMap
from tests.runners.selection.selector import entry_key, read_sources, store_results, unchanged_files
from tests.support.commands import CHECKOUT
from tests.support.plugins.tiers import TIERS, may_have_tier


def install_recorder() -> None:
    """Make this environment's processes load the recorder. Tests replace `PYTHONPATH`, so `sitecustomize` cannot."""
    packages = Path(sysconfig.get_path("purelib"))
    link = packages / f"{recorder.NAME}.py"
    if link.resolve() != Path(recorder.__file__).resolve():
        link.unlink(missing_ok=True)
        link.symlink_to(Path(recorder.__file__).resolve())
    line = f"import os; {recorder.VARIABLE!r} in os.environ and __import__({recorder.NAME!r}).start()\n"
    (packages / f"{recorder.NAME}.pth").write_text(line)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--tier", action="append", choices=TIERS, help="may be repeated; default: every tier")
    parser.add_argument("--list", action="store_true", help="only print the selected files")
    options, arguments = parser.parse_known_args()
    if not shutil.which("git"):
        sys.exit("make test-changed needs git; make test does not")
    tiers = options.tier or TIERS
    keys = [entry_key(tier, os.environ) for tier in tiers]

    call_map = CallMap()
    snapshot, sources = call_map.snapshots.take(CHECKOUT), read_sources(CHECKOUT)
    all_files = (str(path.relative_to(CHECKOUT)) for path in CHECKOUT.glob("tests/**/test_*.py"))
    # pytest never imports the others, so they would get no record and stay selected.
    test_files = {file for file in all_files if may_have_tier(sources[file], tiers)}
    unchanged = unchanged_files(call_map, keys, snapshot, sources)
    selected = sorted(test_files - unchanged)
    print(f"{len(selected)} of {len(test_files)} test files are selected", file=sys.stderr)
    if options.list:
        sys.stdout.writelines(f"{file}\n" for file in selected)
        return 0
    if not selected:
        return 0

    install_recorder()
    with tempfile.TemporaryDirectory(prefix="flyq-test-changed-") as directory:
        Path(directory, "unchanged").write_text(json.dumps(sorted(unchanged)))
        os.environ["CALL_RECORDER_RUN"] = directory
        code = run_parallel.main(
            ["-p", "tests.runners.selection.plugin", *(f"--tier={tier}" for tier in tiers), *arguments]
        )
        if not COMPILED_CORE:  # its functions cannot be recorded
            reports = [json.loads(path.read_text()) for path in Path(directory).glob("report-*.json")]
            store_results(call_map, keys, snapshot, reports)
    return 0 if code == pytest.ExitCode.NO_TESTS_COLLECTED and not arguments else code


if __name__ == "__main__":
    sys.exit(main())
