"""Runs docs/guides/batch-jobs.md."""

import re
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.commands import ROOT, environment
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

GUIDE = (ROOT / "docs/guides/batch-jobs.md").read_text()
FILE, LOAD, LOAD_CSV, ANALYZE, COMMAND, COPY = re.findall(r"```\w+\n(.*?)```", GUIDE, re.DOTALL)


def test_the_guide(address, flyq, tmp_path):
    def run(program):
        command = [sys.executable, "-c", program.replace("localhost:7171", address)]
        done = subprocess.run(
            command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=HANG_SECONDS, check=False
        )
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout.strip()

    (tmp_path / "clicks.jsonl").write_text(FILE)
    run(LOAD)
    assert f"It prints `{run(ANALYZE)}`" in GUIDE
    assert run(ANALYZE.replace("2024", "2023")) == "[]"
    assert sorted(flyq(*COMMAND.split()[1:]).out.decode().splitlines()) == FILE.splitlines()[::2]
    run(COPY * 2)
    with closing(sqlite3.connect(tmp_path / "clicks.db")) as db:
        rows = sorted(db.execute("SELECT user, page FROM clicks"))
    assert rows == [("ada", "/cart"), ("ada", "/home"), ("bob", "/home")]


def test_loading_csv_lines(flyq, shell, tmp_path):
    (tmp_path / "clicks.csv").write_bytes(b"user,page\r\nada,/home\r\n")
    subprocess.run(["sh", "-c", LOAD_CSV], cwd=tmp_path, env=shell, timeout=HANG_SECONDS, check=True)
    assert flyq("consume", "raw-clicks", "-o", "start", "-e").out == b"ada,/home\n"
