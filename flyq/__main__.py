"""`python -m flyq` and the `flyq` script."""

from __future__ import annotations

import os
import signal
import sys

_BROKER_COMMANDS = (["dev"], ["serve"], ["kubernetes", "serve"])
_APPLICATION_COMMANDS = (["worker"], ["outbox"])


def main() -> None:
    """Run the command line; does not return."""
    try:
        import flyq.host  # noqa: F401  # refuses an unsupported system
    except ImportError as error:
        sys.exit(f"flyq: {error}")
    if os.getpid() == 1:  # in a container, the kernel ignores SIGTERM for PID 1 unless it has a handler
        from flyq.host.console.signals import SignalHandler

        SignalHandler(signal.SIGTERM, lambda: os._exit(128 + signal.SIGTERM))
    if any(sys.argv[1 : 1 + len(command)] == command for command in _BROKER_COMMANDS):
        from flyq.host.console.hangup import catch_hangups

        catch_hangups()  # before the imports below and the command's own, which take a second
    from flyq.host.collector import collector_paused, skip_final_collection
    from flyq.host.console.last_flush import keep_exit_status
    from flyq.host.console.standard_streams import (
        complete_short_writes,
        configure_output_encoding,
        occupy_standard_streams,
    )

    if _is_whole_program() and sys.argv[1:2] not in _APPLICATION_COMMANDS:
        skip_final_collection()
    with collector_paused():
        from flyq.cli.root import run

    occupy_standard_streams()  # opens the null device for any closed standard stream
    complete_short_writes()
    configure_output_encoding()
    if status := run(sys.argv[1:]):
        keep_exit_status()
    sys.exit(status)


def _is_whole_program() -> bool:
    """Return false if an application's own script has called `main`."""
    script = getattr(sys.modules["__main__"], "__file__", None) or ""
    return script == __file__ or os.path.basename(script) == "flyq"


if __name__ == "__main__":
    main()
