"""Read and change this broker's log level. Neither needs the metadata quorum, and the level is not stored."""

from __future__ import annotations

from flyq.model.errors import InvalidRequest
from flyq.model.messages import log_level as ll
from flyq.model.request import Reply, ServiceRequest
from flyq.telemetry.logs import get_log_level, set_log_level


def describe_log_level(request: ServiceRequest[ll.DescribeLogLevelRequest]) -> Reply[ll.DescribeLogLevelResponse]:
    return Reply(ll.DescribeLogLevelResponse(get_log_level()))


def alter_log_level(request: ServiceRequest[ll.AlterLogLevelRequest]) -> Reply[ll.AlterLogLevelResponse]:
    message, previous = request.message, get_log_level()
    if message.level not in ll.LOG_LEVELS:
        raise InvalidRequest(f"unknown log level {message.level[:100]!r}; choose from {', '.join(ll.LOG_LEVELS)}")
    if not message.validate_only:
        set_log_level(message.level, f"requested by {request.peer.principal}")
    return Reply(ll.AlterLogLevelResponse(previous))
