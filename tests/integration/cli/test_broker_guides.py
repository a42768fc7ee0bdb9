"""Every command of the guides to the broker works as shown, and so do the consequences that they describe."""

import json
import re

import pytest

from flyq.sync import connect
from tests.support.commands import ROOT
from tests.support.manual.console import console_steps, run_step

pytestmark = pytest.mark.slow

TASKS = ("concepts", "set-retention", "add-partitions", "incidents", "command-line")
PAGES = {name: (ROOT / f"docs/guides/{name}.md").read_text() for name in TASKS}
BLOCK = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
TIMES = re.compile(r"\d{4}-\d\d-\d\dT\S+ \(.*? ago\)|\b[\d.]+ (?:ms|s|m \d+ s)\b")


def outline(output):
    """The output without times and column widths."""
    return [" ".join(TIMES.sub("TIME", line).split()) for line in output.splitlines()]


@pytest.mark.extended_except("concepts", "set-retention")
@pytest.mark.parametrize("page", [*TASKS, "compaction"])
def test_the_commands(page, shell, tmp_path, flyq):
    # The pages share a broker, and one of them changes this default.
    assert flyq("admin", "configs", "alter", "--cluster", "--remove", "retention.ms", "--yes").code == 0
    steps = console_steps((ROOT / f"docs/guides/{page}.md").read_text())
    assert len(steps) >= 5
    found = [(command, outline(run_step(command, shell, tmp_path))) for command, _ in steps]
    assert found == [(command, outline(output)) for command, output in steps]


def test_no_example_escapes_these_tests():
    for page in PAGES.values():
        assert {kind for kind, _ in BLOCK.findall(page)} <= {"console"}
        assert set(re.findall(r"`((?:flyq|systemctl) [^`]+)`", BLOCK.sub("", page))) <= {"flyq dev"}


def test_each_way_to_rewind(flyq, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    records = [{"value": "february", "timestamp": 1770000000000}, {"value": "march", "timestamp": 1773000000000}]
    lines = "".join(json.dumps(record) + "\n" for record in [*records, {"value": "now"}, {"value": "unread"}])
    assert flyq("admin", "topics", "create", "dated", "-c", "retention.ms=-1").code == 0
    assert flyq("produce", "dated", "-f", "json", stdin=lines.encode()).code == 0
    assert flyq("consume", "dated", "-g", "dated", "-o", "start", "-n", 3).code == 0
    (tmp_path / "before.csv").write_bytes(flyq("admin", "groups", "export-offsets", "dated").out)
    offsets = []
    for option in re.findall(r"(?m)^\| `(--.*?)` \|", PAGES["incidents"]):
        result = flyq("admin", "groups", "reset-offsets", "dated", *option.split(), "--yes", "--format", "json")
        assert result.code == 0, (option, result.err)
        offsets += [row["after"] for row in json.loads(result.out)["results"]]
    assert offsets == [0, 2, 1, 1, 4, 3]


def test_a_running_group_is_rewound(flyq, topic, address):
    with connect(address) as client, client.consumer(topic, group_id="running"):
        result = flyq("admin", "groups", "reset-offsets", "running", topic, "--to-earliest", "--yes")
    assert result.code == 0 and "running is running; the reset pauses" in result.err


def test_only_a_possible_partition_count_needs_confirmation(flyq, topic):
    fewer, more = (flyq("admin", "topics", "alter", topic, "--partitions", count) for count in (2, 4))
    assert fewer.code == 2 and "the new count must be higher" in fewer.err
    assert more.code == 2 and "cannot be undone. Add partitions? Pass --yes" in more.err
    [listed] = json.loads(flyq("admin", "topics", "list", topic, "--format", "json").out)["topics"]
    assert listed["partitions"] == 3
