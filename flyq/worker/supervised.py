"""The program of each process of `--processes` and `--reload`. Its argument is the descriptor of its connection."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from multiprocessing.connection import Connection

from flyq.host.console.standard_streams import complete_short_writes, configure_output_encoding
from flyq.model.errors import FlyqError
from flyq.program.exit_codes import FAILED, exit_code_of
from flyq.worker.process import WorkerProcess
from flyq.worker.replacement import exit_for_supervisor
from flyq.worker.supervisor import ChildError, ChildStart

_STATUS_SECONDS = 0.5


def main(descriptor: int) -> None:
    os.set_inheritable(descriptor, False)
    complete_short_writes()
    configure_output_encoding()
    with Connection(descriptor) as pipe:
        start: ChildStart = pipe.recv()
        sys.argv[:], sys.path[:] = start.arguments, start.sys_path
        try:
            process = WorkerProcess(start.options, exit_for_supervisor, measured=start.measured)
            process.run_loop(_run_and_report(process, pipe))
        except FlyqError as error:
            with suppress(OSError):
                pipe.send(ChildError(error.message, exit_code_of(error)))
            sys.exit(FAILED)


async def _run_and_report(process: WorkerProcess, pipe: Connection) -> None:
    running = asyncio.create_task(process.run())
    while not running.done():
        try:
            pipe.send(process.status())
        except OSError:  # the supervisor has exited
            process.stop()
        await asyncio.wait([running], timeout=_STATUS_SECONDS)
    running.result()


if __name__ == "__main__":
    main(int(sys.argv[1]))
