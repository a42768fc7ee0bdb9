"""The latency of the released FlyQ, measured by that release's own copy of the paced workload."""

from __future__ import annotations

import json

from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.options import Options
from bench.sides import Side, extract

COMMIT = "bc789f8"
_SCRIPT = """
import asyncio, json, pathlib, sys, uvloop
from bench.options import Options
from bench.workloads.paced import flyq_cases

async def main(workload, durability, nodes, records):
    options = Options(pathlib.Path("tmp").resolve(), nodes=int(nodes), records=int(records))
    async with flyq_cases(workload, options) as cases:
        [case] = (case for case in cases if case.key.durability == durability)
        figures = await case.run()
    print(json.dumps({figure.metric: figure.value for figure in figures}))

uvloop.run(main(*sys.argv[1:]))
"""


def release_latency(row: Row, options: Options, timeout: float) -> Sample:
    """Run a paced row on new brokers. This needs the git history."""
    side = Side(COMMIT, options.directory / "release")
    if not side.directory.exists():
        extract(COMMIT, side.directory, "flyq", "bench", "deploy")
    arguments = row.action, row.setup.durability, str(row.setup.nodes), str(options.records)
    with side.running("-c", _SCRIPT, *arguments) as process:
        if process.wait(timeout):
            raise RuntimeError(side.printed())
    return dict(json.loads(side.printed().rpartition("\n")[2]))
