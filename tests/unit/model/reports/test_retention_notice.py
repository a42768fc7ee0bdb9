"""How close retention is to removing a record."""

from functools import partial
from types import SimpleNamespace

import pytest

from flyq.model.reports.retention_notice import retention_notice, retention_ratio, size_from
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.files.log_types import SegmentInfo

SEGMENTS = [SegmentInfo(*each, 0, True) for each in ((0, 10, 900), (10, 20, 400), (20, 30, 100), (30, 30, 0))]


@pytest.mark.parametrize(
    ("settings", "ratio"),
    [
        ({"retention_ms": 1000}, 0.6),
        ({"retention_ms": 1000, "share_delay_ms": 500}, 0.1),
        ({"retention_ms": 1000, "share_delay_ms": 5000}, 0),
        ({"retention_ms": -1}, 0),
        ({"retention_ms": -1, "retention_bytes": 1000}, 0.3),
        ({"retention_ms": 1000, "retention_bytes": 400}, 0.75),
        ({"retention_ms": 0, "retention_bytes": 0}, 600),
        ({"retention_ms": 1, "retention_bytes": 1, "retention_strategy": "none"}, 0),
        ({"retention_ms": 1, "retention_bytes": 1, "cleanup_policy": "compact"}, 0),
    ],
)
def test_the_nearer_limit_counts(settings, ratio):
    partition = SimpleNamespace(size_from=partial(size_from, SEGMENTS))
    assert retention_ratio(TopicConfig(**settings), partition, 15, 600) == ratio


def test_notice_starts_after_half():
    assert retention_notice("job", 0.5) == ""
    assert "99%" in retention_notice("job", 0.9999)
    assert "at any moment" in retention_notice("job", 1)
