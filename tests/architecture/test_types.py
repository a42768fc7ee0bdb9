"""The documented examples pass mypy, common mistakes do not, and the option types match the real settings."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

import pytest

import flyq
from flyq.client import options
from flyq.client.admin.topics import CHANGE_KEYS, NEW_TOPIC_KEYS, OFFSETS
from flyq.client.arguments import checked
from flyq.client.listener import Listener
from flyq.client.options import Compression, QuotaLimits, TopicConfigs
from flyq.client.settings import OFFSET_RESET_POLICIES
from flyq.metadata.image.group_configs import GROUP_CONFIG_KEYS
from flyq.model.errors import InvalidConfig, UsageError
from flyq.model.messages.core import ISOLATION_LEVELS
from flyq.model.security import QUOTA_LIMITS
from flyq.model.settings.config_input import normalize_config
from flyq.model.settings.kafka_topic_config import ACCEPTED_KAFKA_KEYS
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS
from flyq.records.formats.compression import CODEC_NAMES

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
CASES = ROOT / "tests" / "architecture" / "typing_cases"
# Not the cache of `make lint`, which another test may be writing at the same time.
CACHE = ROOT / ".mypy_cache" / "examples"

BLOCK = re.compile(r"^( *)```py(?:thon)?\b[^\n]*\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
DJANGO_IMPORT = re.compile(r"from django\b.*")  # Django has no type annotations
FIXTURE = re.compile(r"(def \w+\([^)]*?)\bflyq_(broker|cluster)\b(?!:)")
# Examples need no annotations. The bodies of their functions are still checked.
FOOTER = "\n# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls\n"


def with_typed_fixtures(source: str) -> str:
    """Annotate FlyQ's pytest fixtures, which mypy would otherwise treat as `Any`."""
    return FIXTURE.sub(lambda found: f"{found[0]}: Flyq{found[2].title()}", source)


def blocks(text: str) -> Iterator[str]:
    """Yield each Python block of a page as a module, with the line numbers of the page."""
    for block in BLOCK.finditer(text):
        padding = "\n" * text.count("\n", 0, block.start())
        body = textwrap.indent(textwrap.dedent(with_typed_fixtures(block[2])), "    ")
        yield f"{padding}async def example() -> None:\n{body}from context import *{FOOTER}"


def modules() -> Iterator[tuple[str, str]]:
    """Yield the file name and source of each example."""
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "examples").glob("*.md")):
        name = re.sub(r"\W", "_", str(page.relative_to(ROOT)))
        for number, source in enumerate(blocks(page.read_text())):
            yield f"{name}_{number}.py", source
    for path in ROOT.glob("examples/*/*.py"):
        yield path.name, f"{with_typed_fixtures(path.read_text())}from context import FlyqBroker, FlyqCluster{FOOTER}"
    yield "exports.py", "import flyq\n" + "".join(f"flyq.{name}\n" for name in flyq.__all__)


@pytest.mark.heavy
def test_mypy_accepts_the_examples_and_rejects_the_mistakes(tmp_path: Path) -> None:
    names = []
    for name, source in modules():
        names.append(name)
        (tmp_path / name).write_text(DJANGO_IMPORT.sub(r"\g<0>  # type: ignore[import-untyped]", source))
    assert len(set(names)) == len(names), "two examples have the same file name"
    assert {"README_md_0.py", "docs_guides_groups_md_0.py", "worker.py"} <= set(names)
    command = [sys.executable, "-m", "mypy", "--config-file=", "--strict", "--follow-imports=silent"]
    command += ["--python-version=3.11", f"--cache-dir={CACHE}", str(tmp_path), str(CASES)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=600)
    assert result.returncode == 0, result.stdout + result.stderr


def test_blocks_keep_their_line_numbers_and_get_typed_fixtures() -> None:
    page = "Text\n\n- Item\n  ```python\n  def test(flyq_cluster): ...\n  ```\n\n```text\nprose\n```\n"
    [module] = blocks(page)
    assert module.splitlines()[4] == "    def test(flyq_cluster: FlyqCluster): ..."


@pytest.mark.parametrize(
    ("alias", "values"),
    [
        (flyq.Compression, CODEC_NAMES),
        (flyq.AutoOffsetReset, OFFSET_RESET_POLICIES),
        (flyq.OffsetPosition, OFFSETS),
        (flyq.IsolationLevel, ISOLATION_LEVELS),
    ],
)
def test_literals_list_the_accepted_values(alias: Any, values: Any) -> None:
    assert set(get_args(alias)) == set(values)


@pytest.mark.parametrize(
    ("typed_dict", "keys"),
    [
        (flyq.TopicConfigs, [*TOPIC_CONFIG_KEYS, *ACCEPTED_KAFKA_KEYS]),
        (flyq.GroupConfigs, GROUP_CONFIG_KEYS),
        (flyq.QuotaLimits, QUOTA_LIMITS),
        (flyq.NewTopic, NEW_TOPIC_KEYS),
        (flyq.TopicChange, CHANGE_KEYS),
    ],
)
def test_dictionaries_list_the_accepted_keys(typed_dict: Any, keys: Any) -> None:
    assert typed_dict.__optional_keys__ == set(keys)
    assert not typed_dict.__required_keys__


def test_topic_configs_list_the_accepted_choices() -> None:
    hints = get_type_hints(flyq.TopicConfigs)
    for key in TOPIC_CONFIG_KEYS:
        try:
            normalize_config({key: "unknown"})
            choices = None
        except InvalidConfig as error:
            choices = re.search(r"must be one of (.*), not ", error.message)
        assert (get_origin(hints[key]) is Literal) == bool(choices), key
        if choices:
            canonical = {normalize_config({key: value})[key] or "empty" for value in get_args(hints[key])}
            assert canonical == set(re.split(", | and ", choices[1])), key


@pytest.mark.parametrize(
    ("typed_dict", "function", "omitted"),
    [
        (flyq.ClientOptions, flyq.connect, set()),
        (flyq.ProducerOptions, flyq.Client.producer, {"key_serializer", "value_serializer"}),
        (flyq.ConsumerOptions, flyq.Client.consumer, {"group_id", "key_deserializer", "value_deserializer"}),
    ],
)
def test_options_match_the_signatures(typed_dict: Any, function: Callable[..., Any], omitted: set[str]) -> None:
    hints = get_type_hints(function)
    keywords = {name for name, p in inspect.signature(function).parameters.items() if p.kind is p.KEYWORD_ONLY}
    assert get_type_hints(typed_dict) == {name: hints[name] for name in keywords - omitted}


def test_send_options_match_the_signature() -> None:
    hints = get_type_hints(flyq.Producer.send)
    expected = {name: hints[name] for name in hints.keys() - {"topic", "value", "return"}}
    assert get_type_hints(options.SendOptions) == expected | {"key": bytes | None}


@checked
def configure(
    names: options.TopicNames = (),
    configs: TopicConfigs | None = None,
    limits: QuotaLimits | None = None,
    compression: Compression = "none",
    listener: Listener | None = None,
) -> None: ...


def test_run_time_checks_are_no_stricter_than_the_plain_types() -> None:
    class Names:
        def __iter__(self) -> Iterator[str]:
            yield "orders"

    configure(Names(), {"key.of.a.newer.broker": [1]}, {"new_limit": 1}, "new-codec", object())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"configs": "7d"}, "configs must be Mapping[str, Any] | None, not str"),
        ({"limits": {"groups": "1"}}, "limits must be Mapping[str, int] | None, not dict[str, str]"),
        ({"compression": 1}, "compression must be 'none' | 'gzip' | 'snappy' | 'lz4' | 'zstd', not int"),
    ],
)
def test_run_time_errors_say_what_an_option_type_accepts(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=re.escape(message)):
        configure(**arguments)
