"""`flyq admin partitions elect-leaders` and `recover`: who leads a partition, by hand."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from flyq.cli.admin.partitions import partition_states
from flyq.cli.common.options import (
    confirm,
    dry_run_option,
    format_option,
    numbers_option,
    parse_numbers,
    regex_option,
    target_options,
    topics_argument,
    yes_option,
)
from flyq.cli.common.output import note
from flyq.cli.common.results import Results
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.root import EXIT_CODES
from flyq.model.errors import FlyqError, UnknownBroker, UsageError
from flyq.model.ids import TopicPartition

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.protocol.messages.cluster import BrokerDescription, PartitionDescription


@click.command("elect-leaders", epilog=EXIT_CODES)
@topics_argument
@numbers_option
@regex_option
@dry_run_option
@yes_option
@format_option
@target_options
def elect_leaders(
    target: Target, names: tuple[str, ...], numbers: str | None, regex: bool, dry_run: bool, yes: bool, form: str
) -> int:
    """Let the first replica of each partition lead again, where it is live and in sync. Clients follow on their own."""
    chosen = parse_numbers(numbers)

    async def work() -> Results:
        results = Results()
        async with target.connect() as client:
            states = await partition_states(client, names, chosen, regex=regex, changing=True)
            away = [TopicPartition(s.topic, s.partition) for s in states if s.leader != s.replicas[0]]
            if away and not dry_run:
                confirm(f"Move the leadership of {len(away)} of {len(states)} partitions?", yes=yes)
            outcomes = await client.admin.elect_leaders(
                away, timeout_ms=target.settings.timeout_ms, validate_only=dry_run, raise_errors=False
            )
        for state in states:
            outcome = outcomes.get(tp := TopicPartition(state.topic, state.partition))
            if outcome is None or (outcome.error is None and not outcome.changed):
                results.add(str(tp), "unchanged", leader=state.replicas[0])
            else:
                done = "would move" if dry_run else "moved"
                leader = state.replicas[0] if outcome.error is None else state.leader
                results.add(str(tp), done, outcome.error, leader=leader)
        return results

    return run_async(work()).finish(form)


@click.command(epilog=EXIT_CODES)
@topics_argument
@numbers_option
@click.option("--broker", type=click.IntRange(0), required=True, help="Whose copy is accepted as it is.")
@click.option("--reason", required=True, metavar="TEXT", help="Why; kept for the audit.")
@regex_option
@dry_run_option
@yes_option
@format_option
@target_options
def recover(
    target: Target,
    names: tuple[str, ...],
    numbers: str | None,
    broker: int,
    reason: str,
    regex: bool,
    dry_run: bool,
    yes: bool,
    form: str,
) -> int:
    """Unclean recovery: give partitions that no replica may lead to a broker that has a copy. Acknowledged records that
    are missing there are lost for good. Of the partitions named, those that have a leader are left as they are. Each
    is recovered at exactly the state that is shown, or not at all; who did it, and why, is kept."""
    if not names:
        raise UsageError("name the topics; -r '.*' means all")
    if not reason.strip():
        raise UsageError("--reason must say why: it is kept for the audit")
    chosen = parse_numbers(numbers)

    async def work() -> Results:
        async with target.connect() as client:
            states = await partition_states(client, names, chosen, regex=regex, changing=True)
            accepted = next((b for b in (await client.admin.describe_cluster()).brokers if b.broker_id == broker), None)
            if accepted is None:
                raise UnknownBroker(f"there is no broker {broker}")
            lost = [state for state in states if state.leader is None]
            if not lost:
                note("all of these partitions have a leader: nothing is to be recovered")
            elif not dry_run:
                confirm(_question(lost, broker), yes=yes)
            return await _recover_each(client, lost, accepted, reason, target.settings.timeout_ms, dry_run=dry_run)

    return run_async(work()).finish(form)


def _question(lost: Sequence[PartitionDescription], broker: int) -> str:
    for state in lost:
        for problem in state.problems:
            note(f"{state.topic}-{state.partition}: {problem.reason}")
    return (
        f"Accept what broker {broker} has of {len(lost)} partitions, and lose the acknowledged records that it lacks?"
    )


async def _recover_each(
    client: Client,
    lost: Sequence[PartitionDescription],
    broker: BrokerDescription,
    reason: str,
    timeout_ms: int,
    *,
    dry_run: bool,
) -> Results:
    results = Results()
    for state in lost:
        name = f"{state.topic}-{state.partition}"
        try:
            done = await client.admin.recover_partition(
                state, broker, reason, timeout_ms=timeout_ms, validate_only=dry_run
            )
        except FlyqError as error:
            results.add(name, "recovered", error, leader=None, leader_epoch=state.leader_epoch)
        else:
            word = "would be recovered" if dry_run else "recovered"
            results.add(name, word, leader=done.leader, leader_epoch=done.leader_epoch)
    return results
