"""Creates the topics that FlyQ's own workers need, and checks those that already exist."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from flyq.client.admin.admin import Admin
from flyq.client.options import NewTopic
from flyq.model.errors import TopicExists, UnknownTopic
from flyq.model.messages.core import ConfigValue
from flyq.model.settings.topic_config import FOREVER


async def create_if_missing(admin: Admin, name: str, topic: NewTopic) -> list[str]:
    """Create a topic, or return a warning for each harmful difference from `topic`.

    The topic is looked up first, so that an existing one needs neither the permission nor the quota to create it.
    """
    try:
        actual = (await admin.describe_topics([name]))[name].configs
    except UnknownTopic:
        with suppress(TopicExists):
            await admin.create_topics({name: topic})
        return []
    return [
        f"topic {name!r} {problem}; run: flyq admin topics alter {name} -c {setting}"
        for problem, setting in _differences(actual, topic.get("configs") or {})
    ]


def _differences(actual: Mapping[str, ConfigValue], wanted: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """Yield each problem with the setting that corrects it."""
    indexed = [field for field in actual["index.secondary"].value.split(",") if field]
    if missing := [field for field in str(wanted.get("index.secondary", "")).split(",") if field not in ("", *indexed)]:
        fields = ",".join([*indexed, *missing])
        yield f"has no index on {' and '.join(missing)}, so lookups of results fail", f"index.secondary={fields}"
    policy, wanted_policy = actual["cleanup.policy"].value, wanted.get("cleanup.policy", "delete")
    if policy not in (wanted_policy, ""):  # an empty policy removes nothing
        lost = "all but the last record of each key" if wanted_policy == "delete" else "old records that are in use"
        yield f"has cleanup.policy={policy}, which removes {lost}", f"cleanup.policy={wanted_policy}"
    retention = actual["retention.ms"]
    # A retention that is set on the topic itself is the operator's choice.
    if wanted.get("retention.ms") == FOREVER and retention.value != str(FOREVER) and retention.origin != "topic":
        yield "has the cluster's retention.ms, which removes records that still wait", f"retention.ms={FOREVER}"
