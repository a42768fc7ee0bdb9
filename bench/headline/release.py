"""The latency of the released FlyQ, measured by that release's own copy of the paced workload."""

from __future__ import annotations

import json

from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.options import Options
from bench.source_tree import SourceTree, extract

COMMIT = "bc789f8"
"""FlyQ 0.1.0."""
# The script imports the modules of that commit, not those of the working tree.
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


def release_latency(row: Row, options: Options, records: int, timeout: float) -> Sample:
    """Run a paced row on new brokers. This needs the git history."""
    tree = SourceTree(COMMIT, options.directory / "release")
    if not tree.directory.exists():
        extract(COMMIT, tree.directory, "flyq", "bench", "deploy")
    arguments = row.action, row.setup.durability, str(row.setup.nodes), str(records)
    with tree.run_python("-c", _SCRIPT, *arguments) as process:
        if process.wait(timeout):
            raise RuntimeError(tree.output())
    return dict(json.loads(tree.output().rpartition("\n")[2]))
