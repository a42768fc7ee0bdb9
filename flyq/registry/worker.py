"""The subprocess of `checker` and of `conversion`. Only it imports the libraries that parse schemas."""

from __future__ import annotations

import msgspec

from flyq.host.children.helper import serve_requests
from flyq.model.errors import FlyqError
from flyq.model.limits import GIB
from flyq.registry.jobs import SECONDS, Compare, Convert, Load, Outcome, Parse
from flyq.registry.loaded import LoadedSchemas
from flyq.schema.formats.compatibility import incompatibilities
from flyq.schema.formats.parsing import parse, parse_new

_MEMORY_BYTES = GIB
_JOBS = msgspec.msgpack.Decoder(Parse | Compare | Load | Convert)
_loaded = LoadedSchemas()


def _run(job: Parse | Compare) -> Outcome:
    if isinstance(job, Compare):
        return Outcome(problems=incompatibilities(job.definition, job.earlier, job.level))
    parsed = parse_new(job.definition) if job.is_new else parse(job.definition)
    return Outcome(parsed.text, parsed.identity, parsed.serialized)


def _handle(request: bytes) -> bytes:
    if not request:  # the parent waits for the start
        return b""
    job = _JOBS.decode(request)
    if isinstance(job, Load):
        _loaded.load(job.token, job.definition)
        return b""
    if isinstance(job, Convert):
        return msgspec.msgpack.encode(_loaded.convert(job.items))
    try:
        outcome = _run(job)
    except FlyqError as error:
        outcome = Outcome(error.message, error=error.code)
    return msgspec.msgpack.encode(outcome)


if __name__ == "__main__":
    serve_requests(_handle, SECONDS, _MEMORY_BYTES)
