"""`/v1/groups/{id}/departures`: the members that have recently left a group."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.model.errors import FlyqError, error_from_code
from flyq.model.messages.departures import DescribeDeparturesRequest
from flyq.model.messages.offset import DescribeGroupsRequest
from flyq.model.reports.departures import departure_document
from flyq.protocol import apis


async def departures_document(dispatch: RequestDispatcher, request: web.Request, group: bytes) -> dict[str, Any]:
    """Ask the group's coordinator. Raises `NotAuthorized` and `UnknownGroup`."""
    [info] = (await dispatch(request, apis.DESCRIBE_GROUPS, DescribeGroupsRequest([group])))[0].groups
    if info.error:
        raise error_from_code(info.error, info.message, info.details)
    if info.coordinator < 0:
        return _unknown("the group has no coordinator")
    message = DescribeDeparturesRequest([group])
    try:
        [found] = (await dispatch(request, apis.DESCRIBE_DEPARTURES, message, broker=info.coordinator))[0].groups
    except FlyqError as error:
        return _unknown(error.message)
    if found.error:
        return _unknown(found.message)
    return {"departures": [departure_document(departure) for departure in found.departures]}


def _unknown(reason: str) -> dict[str, Any]:
    return {"departures": None, "reason": reason}
