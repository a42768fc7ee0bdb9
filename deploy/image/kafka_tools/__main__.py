"""`python -m kafka_tools TOOL ARGUMENTS...`"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from importlib import import_module

from flyq.host.console.standard_streams import configure_output_encoding, occupy_standard_streams
from flyq.model.errors import FlyqError
from kafka_tools.catalog import PROVIDED
from kafka_tools.errors import ToolError, Unsupported
from kafka_tools.output import err
from kafka_tools.refusal import refusal


async def run_tool(tool: str, arguments: Sequence[str]) -> int:
    """Run a tool, and return its exit code."""
    try:
        if tool not in PROVIDED:
            raise Unsupported("")
        await import_module(PROVIDED[tool]).run(arguments)
    except Unsupported as error:
        err(refusal(tool, arguments, str(error)))
    except (ToolError, FlyqError) as error:
        err(str(error))
    except SystemExit as stop:
        return int(stop.code or 0)
    else:
        return 0
    return 1


def main() -> None:
    # In an init container the tool can be PID 1, for which the kernel ignores signals that have no handler.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda received, _: os._exit(128 + received))
    occupy_standard_streams()
    configure_output_encoding()
    sys.exit(asyncio.run(run_tool(sys.argv[1], sys.argv[2:])))


if __name__ == "__main__":
    main()
