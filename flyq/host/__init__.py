"""Interfaces to the operating system: files, clocks and processes. Tests substitute simulated ones."""

import time

# Not checked in `flyq` itself: pytest imports that for the plugin, also in projects whose tests do not use FlyQ.
if not hasattr(time, "clock_gettime"):
    raise ImportError(
        "FlyQ's broker and client need Linux or macOS. On Windows, use WSL or a container, or connect a Kafka client "
        "to the broker's Kafka port"
    )
