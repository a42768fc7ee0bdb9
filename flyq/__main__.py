"""`python -m flyq` and the `flyq` script."""

from __future__ import annotations

import os
import signal
import sys

_BROKER_COMMANDS = (["dev"], ["serve"], ["kubernetes", "serve"])


def main() -> None:
    """Run the command line; does not return."""
    try:
        import flyq.host  # noqa: F401  # refuses an unsupported system
    except ImportError as error:
        sys.exit(f"flyq: {error}")
    if os.getpid() == 1:  # in a container, the kernel ignores SIGTERM for PID 1 unless it has a handler
        from flyq.host.signals import SignalHandler

        SignalHandler(signal.SIGTERM, lambda: os._exit(128 + signal.SIGTERM))
    if any(sys.argv[1 : 1 + len(command)] == command for command in _BROKER_COMMANDS):
        from flyq.host.hangup import catch_hangups

        catch_hangups()  # before the imports below and the command's own, which take a second
    from flyq.cli.root import run
    from flyq.host.standard_streams import complete_short_writes, configure_output_encoding, occupy_standard_streams

    occupy_standard_streams()  # opens the null device for any closed standard stream
    complete_short_writes()
    configure_output_encoding()
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
