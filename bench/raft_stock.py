"""A stock PySyncObj node, for comparison: `python -m bench.raft_stock '<json>'`.

Reads JSON lines such as `{"width": 16, "seconds": 2}` from standard input, and writes one response line for each. A
node that is not the leader responds with `{"leads": false}`. PySyncObj never fsyncs its journal file.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated


class Stock(SyncObj):  # type: ignore[misc]
    """Counts what was applied."""

    def __init__(self, own: str, others: list[str], conf: SyncObjConf) -> None:
        super().__init__(own, others, conf)
        self.count = 0

    @replicated
    def add(self, command: bytes) -> int:
        self.count += 1
        return self.count


def load(node: Stock, width: int, seconds: float) -> dict[str, Any]:
    """`width` commands of 100 B under way for `seconds`."""
    latencies: list[float] = []
    failed: list[int] = []
    idle = threading.Semaphore(0)
    ends = time.monotonic() + seconds

    def propose() -> None:
        started = time.monotonic()
        if started >= ends:
            idle.release()
            return

        def done(result: int, error: int) -> None:
            if error == FAIL_REASON.SUCCESS:
                latencies.append(time.monotonic() - started)
            else:
                failed.append(error)
            propose()

        node.add(b"." * 100, callback=done)

    started = time.monotonic()
    for _ in range(width):
        propose()
    for _ in range(width):
        idle.acquire()
    spent = time.monotonic() - started
    latencies.sort()
    if not latencies:
        return {"count": 0, "failed": len(failed)}
    at = [latencies[int(len(latencies) * share)] * 1000 for share in (0.5, 0.99)]
    return {
        "count": len(latencies),
        "failed": len(failed),
        "per_second": len(latencies) / spent,
        "p50_ms": at[0],
        "p99_ms": at[1],
    }


def main() -> None:
    options = json.loads(sys.argv[1])
    conf = SyncObjConf(journalFile=options["journal"], appendEntriesUseBatch=options["batch"], fullDumpFile=None)
    node = Stock(options["own"], options["others"], conf)
    print(json.dumps({"started": True}), flush=True)
    for line in sys.stdin:
        request = json.loads(line)
        if not node._isLeader() or not node.isReady():
            print(json.dumps({"leads": False}), flush=True)
        else:
            print(json.dumps({"leads": True, **load(node, request["width"], request["seconds"])}), flush=True)
    node.destroy()


if __name__ == "__main__":
    main()
