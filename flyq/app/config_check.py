"""The checks of `flyq config check` and `flyq serve --check-config` that need this machine's files and resolver."""

from __future__ import annotations

from collections.abc import Callable

from flyq.app.binding import BindingCheck
from flyq.app.config import BrokerConfig
from flyq.app.tls import check_tls_files


def check_on_this_machine(config: BrokerConfig, note: Callable[[str], None]) -> None:
    """Check a configuration as a starting broker does, without opening its ports or data. Blocks.

    Args:
        config: The broker's configuration.
        note: Called with a line for each warning.

    Raises:
        ConfigError: The broker would not start, or other brokers would reject it.
    """

    def warn(message: str) -> None:
        note(f"flyq: warning: {message}")

    check_tls_files(config, note)
    BindingCheck(config, warn).predict()
    for warning in config.warnings():
        warn(warning)
