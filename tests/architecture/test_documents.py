"""Generated documentation is up to date, commands and settings are documented, and links resolve."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest

from flyq.cli.common.options import dry_run_option
from flyq.cli.root import root
from flyq.groups.assignors import ASSIGNORS
from flyq.metadata.image.group_configs import GROUP_CONFIG_KEYS
from flyq.storage.compaction.strategy import COMPACTION_STRATEGIES
from flyq.storage.compaction.swap import SWAP_SUFFIX
from flyq.storage.producers.snapshot import SNAPSHOT_SUFFIX
from flyq.storage.segment.index_strategy import INDEX_STRATEGIES
from flyq.storage.segment.retention import RETENTION_STRATEGIES
from flyq.storage.segment.segment import DELETED_SUFFIX, SEGMENT_SUFFIXES
from flyq.storage.segment.torn_tail import SAVED_TAIL_SUFFIX
from tests.support.manual.links import built_page
from tools import json_fields
from tools.built_pages import MESSAGES, built
from tools.command_pages import command_help, commands, contexts
from tools.write_docs import FILES, PARTS, replaced

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
DOCUMENTS = sorted([*ROOT.glob("*.md"), ROOT / "bench/README.md", *(ROOT / "docs").rglob("*.md")])


@pytest.mark.parametrize("name", list(PARTS))
def test_generated_parts_are_up_to_date(name: str) -> None:
    file, make = PARTS[name]
    text = (ROOT / file).read_text()
    # words, not lines: how help is wrapped may differ between versions of click
    assert replaced(text, name, make()).split() == text.split(), f"run python tools/write_docs.py ({file}, {name})"


@pytest.mark.parametrize("file", list(FILES))
def test_generated_files_are_up_to_date(file: str) -> None:
    assert (ROOT / file).read_text() == FILES[file](), f"run python tools/write_docs.py ({file})"


def test_every_command_is_documented() -> None:
    names = [command.name for command in commands()]
    assert len(names) > 30
    pages = [ROOT / "docs/reference/cli.md", *(ROOT / "docs/reference/cli").glob("*.md")]
    text = "".join(built_page(str(page.relative_to(ROOT))) for page in pages)
    assert sorted(["flyq", *re.findall(r"^#+ (flyq [a-z0-9 -]+)$", text, re.MULTILINE)]) == sorted(names)


def test_a_built_page_keeps_its_notes_and_gains_the_generated_text() -> None:
    page = built_page("docs/reference/cli/produce.md")
    assert page.index("Record formats") < page.index("--create-topic") < page.index("## Continuing a load")
    section = built(MESSAGES, "# Title\n\n## 10 delete_records\n\nA note.\n").partition("## 10 delete_records\n")[2]
    assert section.startswith("\nA note.\n\n**Request: DeleteRecordsRequest**\n\nAdvances log start offsets.")
    assert "| `partitions` | `[DeleteRecordsPartition]` | required | length 0 to 2,000 |" in section
    assert "| `before_offset` | `int` | `-1` | at least -1 |" in section


@pytest.mark.parametrize(
    ("path", "source", "error"),
    [(MESSAGES, "# Title\n\n## 10 trim\n", "no API: 10 trim"), ("docs/reference/cli/top.md", "# flyq top\n", "lacks")],
)
def test_a_page_that_cannot_be_completed_fails_the_build(path: str, source: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        built(path, source)


def test_exactly_the_commands_that_print_json_have_their_fields_listed() -> None:
    names = {
        ctx.command_path.removeprefix("flyq ")
        for ctx in contexts(root, "flyq")
        if any("--format" in param.opts for param in ctx.command.params)
    }
    assert names - {"admin export"} == set(json_fields.DOCUMENTS)  # `export` writes a file for `apply`


def test_a_page_lists_the_same_json_fields_once() -> None:
    page = command_help("flyq admin acls")
    assert page.count("`added`, `removed`.") == page.count("as for `create`.") == 1


def test_a_command_shows_its_arguments() -> None:
    texts = {command.name: command.text for command in commands()}
    assert "\nArguments: GROUP [TOPIC]...\n" in texts["flyq admin groups reset-offsets"]
    assert "Arguments:" not in texts["flyq admin users list"]


def test_a_page_omits_the_connection_options_only_if_its_command_takes_them_all() -> None:
    texts = {command.name: command.text for command in commands()}
    assert texts["flyq admin topics list"].endswith("Common options: --format, -r")
    assert texts["flyq config show"].endswith("Common options: --config, --format")


def test_an_option_counts_as_common_only_with_the_same_meaning() -> None:
    @click.command()
    @dry_run_option
    @click.option("--timeout", metavar="DURATION", help="Time to wait for the move.")
    def move() -> None: ...

    [documented] = commands(move)
    assert documented.text.endswith("--timeout DURATION  Time to wait for the move.\n\nCommon options: --dry-run")


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_link_targets_exist(document: Path) -> None:
    for target in re.findall(r"\]\(([^)#:]+)(?:#[^)]*)?\)", built_page(str(document.relative_to(ROOT)))):
        assert (document.parent / target).exists(), f"{document.name} links to {target}"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_documents_have_no_todo_markers(document: Path) -> None:
    assert not re.search(r"\b(TODO|FIXME|XXX|TBD)\b", document.read_text())


@pytest.mark.parametrize("document", sorted(ROOT.glob("*.md")), ids=lambda path: path.name)
def test_prose_in_the_root_is_wrapped_to_120_columns(document: Path) -> None:
    prose = re.sub(r"(?ms)^ *```.*?^ *```|^<!-- begin: .*?^<!-- end: ", "", document.read_text())
    assert [line for line in prose.splitlines() if len(line) > 120 and not line.lstrip().startswith("|")] == []


def test_every_strategy_and_every_group_of_plug_ins_is_documented() -> None:
    text = "".join(document.read_text() for document in (ROOT / "docs").rglob("*.md"))
    source = "".join(module.read_text() for module in (ROOT / "flyq").rglob("*.py"))
    kinds = set(re.findall(r'= Registry\("([a-z-]+)"', source))
    assert kinds >= {"retention", "compaction", "index-strategy", "partitioner", "assignor", "validator"}
    for kind in kinds:
        assert f"`flyq.{kind}`" in text, kind
    for registry in (RETENTION_STRATEGIES, COMPACTION_STRATEGIES, INDEX_STRATEGIES, ASSIGNORS):
        for name in registry.names():
            assert re.search(rf"[`=]{name}`", text), name


def test_every_group_setting_is_documented() -> None:
    text = "".join((ROOT / "docs" / page).read_text() for page in ("reference/groups.md", "reference/configuration.md"))
    assert [key for key in GROUP_CONFIG_KEYS if f"| `{key}` |" not in text] == []


def test_every_kind_of_segment_file_is_documented() -> None:
    text = (ROOT / "docs" / "reference" / "file-formats.md").read_text()
    for suffix in (*SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX, DELETED_SUFFIX, SWAP_SUFFIX, SAVED_TAIL_SUFFIX):
        assert re.search(rf"`(<offset>)?{re.escape(suffix)}(<N>)?`", text), suffix


def test_part_markers_are_needed() -> None:
    with pytest.raises(ValueError, match="there is no part"):
        replaced("nothing here", "commands", "x")
