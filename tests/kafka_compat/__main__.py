"""Run the same scenarios against Apache Kafka and FlyQ, and report every difference.

The exactly-once applications run on three FlyQ brokers instead, and must produce exact totals.
So does `handover`, in which each client takes over a group from a member that uses the other protocol,
and `incident`, which pauses and rewinds running groups.
In `stored-logs`, each client reads logs that only FlyQ has, and must get what FlyQ's own client gets.
The imports start their own Kafka clusters, which FlyQ must equal afterwards.
Exits with 1 for a difference that differences.toml does not list, and with 2 if a scenario cannot run.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from bench.options import Options
from bench.systems.kafka import Kafka
from bench.systems.programs import Unavailable
from bench.systems.system import running
from tests.kafka_compat.exactly_once import APPLICATIONS, check_exactly_once
from tests.kafka_compat.handover import HANDOVER, check_handover
from tests.kafka_compat.imports.check import IMPORTS, check_import
from tests.kafka_compat.incident import INCIDENT, check_incident
from tests.kafka_compat.results import compare, load_differences, load_recording, save_recording
from tests.kafka_compat.scenarios import SCENARIOS, ScenarioFailed, run_scenario
from tests.kafka_compat.stored_logs import STORED_LOGS, check_stored_logs
from tests.support.kafka.listener import kafka_broker

NAMES = [*SCENARIOS, *APPLICATIONS, HANDOVER, INCIDENT, STORED_LOGS, *IMPORTS]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.kafka_compat", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"default: all of {', '.join(NAMES)}")
    parser.add_argument("--kafka", metavar="HOST:PORT", help="use this disposable Kafka broker instead of starting one")
    recordings = parser.add_mutually_exclusive_group()
    recordings.add_argument("--recorded", action="store_true", help="use Kafka's results in recorded/")
    recordings.add_argument("--record", action="store_true", help="save Kafka's results in recorded/")
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(NAMES):
        parser.error(f"unknown scenario {', '.join(sorted(unknown))}; choose from {', '.join(NAMES)}")
    return options


async def check(name: str, options: argparse.Namespace, directory: Path) -> bool:
    """Print a scenario's differences, and return whether they are the documented ones."""
    if name in APPLICATIONS:
        print(f"{name}: {await check_exactly_once(name, directory / name)}", flush=True)
        return True
    if name == HANDOVER:
        print(f"{name}: {await check_handover(directory / name)}", flush=True)
        return True
    if name == INCIDENT:
        print(f"{name}: {await check_incident(directory / name)}", flush=True)
        return True
    if name == STORED_LOGS:
        print(f"{name}: {await check_stored_logs(directory / name)}", flush=True)
        return True
    if name in IMPORTS:
        print(f"{name}: {await check_import(name, directory)}", flush=True)
        return True
    command = SCENARIOS[name]()
    expected = load_recording(name) if options.recorded else await run_scenario(command, "Kafka", options.kafka)
    if options.record:
        save_recording(name, expected)
    async with kafka_broker(directory / name) as broker:
        actual = await run_scenario(command, "FlyQ", broker.kafka_address)
    documented, failures = compare(expected, actual, load_differences(name))
    print(f"{name}: {len(expected)} steps, {len(documented)} documented differences, {len(failures)} failures")
    print(*documented, *failures, sep="\n", flush=True)
    return not failures


async def main(options: argparse.Namespace) -> int:
    starts_kafka = not (options.recorded or options.kafka)
    default = [name for name in NAMES if starts_kafka or name not in IMPORTS]
    names, failed, skipped = dict.fromkeys(options.scenarios or default), [], []
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kafka-compat-")))
        if names.keys() & SCENARIOS and starts_kafka:
            try:
                kafka = await stack.enter_async_context(running(Kafka, Options(directory, nodes=1)))
            except Unavailable as error:
                print(f"Cannot start Kafka: {error}. Use --recorded to run without it.")
                return 2
            [options.kafka] = (await kafka.make_topic(1)).addresses
        for name in names:
            try:
                if not await check(name, options, directory):
                    failed.append(name)
            except (Unavailable, ScenarioFailed) as error:
                print(f"{name}: {error}", flush=True)
                (skipped if isinstance(error, Unavailable) else failed).append(name)
    print(f"Failed: {', '.join(failed) or 'none'}. Could not run: {', '.join(skipped) or 'none'}.")
    return 1 if failed else 2 if skipped else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(parse_arguments())))
