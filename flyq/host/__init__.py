"""Interfaces to the operating system: files, clocks and processes. Tests substitute simulated ones.

No other package accesses files or clocks, except two CLI modules that read user files.

Start with the interfaces, `filesystem.py` and `clock.py`. `raw.py` has the primitives of compiled modules.
`concurrency/` has tasks and threads, `console/` the standard streams and signals, `children/` child processes, and
`remote_store/` the store of tiered topics.
"""

import time

from flyq._build import ACCELERATOR_PROBLEM, keep_modules
from flyq.host.checkout import require_current_build

# Not checked in `flyq` itself: pytest imports that for the plugin, also in projects whose tests do not use FlyQ.
if not hasattr(time, "clock_gettime"):
    raise ImportError(
        "FlyQ's broker and client need Linux or macOS. On Windows, use WSL or a container, or connect a Kafka client "
        "to the broker's Kafka port"
    )

keep_modules()
if not ACCELERATOR_PROBLEM:
    require_current_build()
