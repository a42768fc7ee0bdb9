"""Runs the tests that docs/guides/testing.md shows for one broker."""

import asyncio
import inspect
import re

import pytest

from tests.support.commands import ROOT

GUIDE = (ROOT / "docs/guides/testing.md").read_text()
EXAMPLES = {
    found[1]: source
    for source in re.findall(r"(?s)```python\n(.*?)```", GUIDE)
    if (found := re.search(r"def (test_\w+)\(flyq_broker\)", source))
}


def test_the_guide_has_examples():
    assert len(EXAMPLES) >= 4


@pytest.mark.parametrize("name", EXAMPLES)
def test_example(name, flyq_broker):
    names = {}
    exec(EXAMPLES[name], names)
    if inspect.iscoroutinefunction(names[name]):
        asyncio.run(names[name](flyq_broker))
    else:
        names[name](flyq_broker)
