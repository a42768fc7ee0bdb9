"""A command's table, against its JSON. Both include the start of the process."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

from bench.uses.row import Programs, Setup


def describe_topics(setup: Setup) -> Programs:
    names = [f"described-{number}" for number in range(setup.count(200))]
    setup.client.admin.create_topics({name: {"num_partitions": 3} for name in names})
    command = [sys.executable, "-m", "flyq", "admin", "topics", "describe", *names, "-b", setup.address]
    return Programs(
        partial(subprocess.check_output, command, text=True),
        partial(subprocess.check_output, [*command, "--format", "json"], text=True),
        lambda output: output.count("described-") == len(names),
    )
