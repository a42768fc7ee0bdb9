"""Which existing topics a restore may replace."""

import pytest

from flyq.backup.manifest import Manifest
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic

TOPIC = ExportedTopic("orders", 4, 0, 1, 1, {})


def plan_with(unused=(), **options):
    manifest = Manifest("a" * 16, 0, ClusterMetadata("source"), {})
    return RestorePlan(manifest, ClusterMetadata("target"), RestoreOptions(**options), "", 0, unused)


@pytest.mark.parametrize(
    ("options", "expected"), [({}, False), ({"replace": True}, True), ({"unused": ["orders"]}, True)]
)
def test_a_topic_that_has_had_records_is_replaced_only_on_request(options, expected):
    assert plan_with(**options).may_replace(TOPIC) == expected


def test_a_standby_does_not_replace_another_topic_that_has_taken_the_name():
    plan = plan_with(["orders"], standby=True)
    plan.replaced += [TOPIC, ExportedTopic("payments", 5, 0, 1, 1, {})]
    assert plan.may_replace(TOPIC)
    assert not plan.may_replace(ExportedTopic("orders", 9, 0, 1, 1, {}))
