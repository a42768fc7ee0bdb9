"""Topics as commands name them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.options import matching
from flyq.model.errors import UnknownTopic
from flyq.model.names import is_internal

if TYPE_CHECKING:
    from flyq.client.api import Client


async def topics_asked(
    client: Client, names: Sequence[str], *, regex: bool, changing: bool = False, none_is_fine: bool = False
) -> list[str]:
    """The topics asked for: as they are named, or all that fit one of the expressions, without FlyQ's own for what is
    `changing` topics. Raises `UnknownTopic` when none fits, unless that is fine."""
    if not regex:
        return matching(names, (), regex=False)
    known = [topic.name for topic in await client.admin.list_topics()]
    found = matching(names, [name for name in known if not (changing and is_internal(name))], regex=True)
    if not found and not none_is_fine:
        what = "topic that can be changed" if changing else "topic"
        raise UnknownTopic(f"no {what} fits the expression; flyq admin topics list shows what there is")
    return found
