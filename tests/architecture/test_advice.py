"""Every `flyq ...` command in messages, the manual, alerts and the dashboard exists, with its options."""

import ast
import re
from pathlib import Path

import pytest

from flyq.cli.root import COMMANDS
from tests.support.manual.advice import problem

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
COMMAND = re.compile(rf"(?<![\w/.-])flyq ((?:{'|'.join(COMMANDS)})\b[^`;()\n|\"#]*)")
FENCED = re.compile(r"```\w*\n(.*?)```", re.DOTALL)
INVOCATION = re.compile(r"(?:^ *|[$|;&] |\$\(|-- |bin/|until )flyq ([a-z-][^;()\n|&#]*)", re.MULTILINE)
TEXTS = ("docs/runbook.md", "docs/operations/*.md", "deploy/prometheus/alerts.yml", "flyq/gateway/ui/**/*.js*")


def strings(node):
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else " VALUE" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    else:
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


def advised():
    for path in (ROOT / "flyq").rglob("*.py"):
        if "flyq " in (source := path.read_text()):
            yield from ((path, found) for text in strings(ast.parse(source)) for found in COMMAND.findall(text))
    for pattern in TEXTS:
        for path in ROOT.glob(pattern):
            yield from ((path, found) for found in COMMAND.findall(path.read_text()))


def test_advised_commands_exist():
    found = list(advised())
    assert len(found) > 100
    assert [(path.name, text, why) for path, text in found if (why := problem(text))] == []


@pytest.mark.parametrize("text", ["admin topics recreate T", "admin topics alter T --replicas 3"])
def test_wrong_advice_is_noticed(text):
    assert problem(text)


def named_commands(page):
    """Yield the arguments of each `flyq` command in a page's code, including commands that do not exist."""
    prose = FENCED.sub("", page)
    spans = [span.replace("\n", " ") for span in re.findall(r"`([^`]+)`", prose)]
    blocks = [body.replace("\\\n", " ") for body in FENCED.findall(page) if not body.startswith("Usage: ")]
    for code in (*spans, *blocks, *re.findall(r"(?m)^    .*", prose)):
        yield from INVOCATION.findall(code)


def test_commands_in_the_manual_exist():
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/*.md"), ROOT / "bench/README.md"]
    found = [(page, text) for page in pages for text in named_commands(page.read_text())]
    assert len(found) > 300
    assert [(str(page.relative_to(ROOT)), text, why) for page, text in found if (why := problem(text))] == []


@pytest.mark.parametrize(
    "page",
    [
        "The defaults of `flyq\nnew-cluster`.",
        "    flyq admin topic list",
        "```console\n$ flyq consume orders \\\n    --no-such-option\n```",
        "```sh\nkubectl exec flyq-0 -- flyq repair\n```",
    ],
)
def test_a_wrong_command_in_a_page_is_noticed(page):
    [text] = named_commands(page)
    assert problem(text)


def test_nothing_advises_installing_flyq_by_name():
    """FlyQ is not published, so a registry would supply somebody else's package."""
    by_name = re.compile(r"flyq\[|(?:pipx? install|uv add) +(?:-\S+ +)*['\"]?flyq(?![\w/-])", re.IGNORECASE)
    paths = [
        path for pattern in ("*.md", "docs/**/*.md", "examples/*.md", "flyq/**/*.py") for path in ROOT.glob(pattern)
    ]
    assert [str(path.relative_to(ROOT)) for path in paths if by_name.search(path.read_text())] == []
