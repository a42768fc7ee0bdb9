"""The subprocess of `checker`. Only it imports the libraries that parse schemas."""

from __future__ import annotations

import msgspec

from flyq.host.children.helper import serve_requests
from flyq.model.errors import FlyqError
from flyq.model.limits import GIB
from flyq.registry.jobs import SECONDS, Compare, Outcome, Parse
from flyq.schema.formats.compatibility import incompatibilities
from flyq.schema.formats.parsing import parse, parse_new

_MEMORY_BYTES = GIB


def _run(job: Parse | Compare) -> Outcome:
    if isinstance(job, Compare):
        return Outcome(problems=incompatibilities(job.definition, job.earlier, job.level))
    parsed = parse_new(job.definition) if job.is_new else parse(job.definition)
    return Outcome(parsed.text, parsed.identity, parsed.serialized)


def _handle(request: bytes) -> bytes:
    if not request:  # the parent waits for the start
        return b""
    try:
        outcome = _run(msgspec.msgpack.decode(request, type=Parse | Compare))
    except FlyqError as error:
        outcome = Outcome(error.message, error=error.code)
    return msgspec.msgpack.encode(outcome)


if __name__ == "__main__":
    serve_requests(_handle, SECONDS, _MEMORY_BYTES)
