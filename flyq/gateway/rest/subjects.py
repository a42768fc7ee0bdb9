"""`GET /v1/subjects`: the registry's subjects at a glance. Its own API would need two requests for each."""

from __future__ import annotations

from functools import partial

import msgspec
from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher
from flyq.gateway.responses import json_response
from flyq.model.messages.registry import DescribeSchemasRequest, Query
from flyq.protocol import apis

MAX_SUBJECTS = 5_000


def subject_routes(dispatch: RequestDispatcher) -> list[web.RouteDef]:
    return [web.get("/v1/subjects", partial(_subjects, dispatch))]


async def _subjects(dispatch: RequestDispatcher, request: web.Request) -> web.Response:
    """List the subjects that start with `?prefix=`, with their types, versions and compatibility levels."""
    message = DescribeSchemasRequest(Query.SUMMARIES, prefix=request.query.get("prefix", ""), limit=MAX_SUBJECTS + 1)
    _, payload = await dispatch(request, apis.DESCRIBE_SCHEMAS, message)
    rows = msgspec.json.decode(payload)
    return json_response({"subjects": rows[:MAX_SUBJECTS], "more": len(rows) > MAX_SUBJECTS})
