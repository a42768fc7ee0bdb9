"""The input of the decisions about a tiered partition."""

from itertools import pairwise

from flyq.model.limits import MIB
from flyq.model.remote_log import RemoteLog, RemoteObject
from flyq.model.settings.topic_config import parse_topic_config
from flyq.remote.planner import Tiers
from flyq.storage.files.log_types import SegmentInfo

HOUR = 3_600_000
NOW = 100 * HOUR


def tiers(uploaded, segments, *, timestamp=NOW, uploaded_ms=0, disk_low=False, **configs):
    """Each offset has 1 MiB. `uploaded` and `segments` are lists of boundaries."""
    remote = RemoteLog("p", 0, 0)
    for end in uploaded:
        row = RemoteObject(remote.end, end, timestamp, uploaded_ms or NOW, (end - remote.end) * MIB, 1, 1)
        remote = remote.with_object(row, (), False)
    end = segments[-1]
    infos = [SegmentInfo(a, b, (b - a) * MIB, timestamp, b < end) for a, b in pairwise(segments)]
    values = {"remote.storage.enable": "true"} | {key.replace("_", "."): str(value) for key, value in configs.items()}
    return Tiers(remote, parse_topic_config(values), infos, end, end, disk_low, NOW)
