"""Lasting faults of the connections between brokers, by port, direction and pair. Needs privileges."""

from __future__ import annotations

import contextlib
import re
from typing import NamedTuple

from flyq.health import codes
from tests.chaos.context import NoEffect
from tests.chaos.network import dropping
from tests.chaos.ports import port_number
from tests.chaos.shaping import Delay
from tests.support.clusters.cluster import Node

DELAY_SECONDS = 0.4


class Links(NamedTuple):
    """The connections on the named `ports` between `node` and the `others`, in the directions of the `chains`."""

    node: Node
    others: list[Node]
    ports: tuple[str, ...]
    chains: tuple[str, ...]

    def __str__(self):
        return f"{' and '.join(self.ports)} packets between {self.node!r} ({', '.join(self.chains)}) and {self.others}"

    def selectors(self, context):
        """Yield each other broker, a chain, and `sport` or `dport` with its number. Either end may have connected."""
        for other in self.others:
            for chain in self.chains:
                sender, receiver = (other, self.node) if chain == "INPUT" else (self.node, other)
                for name in self.ports:
                    yield other, chain, "sport", port_number(context, sender, name)
                    yield other, chain, "dport", port_number(context, receiver, name)

    def is_shown_by(self, problem, codes):
        """Return whether a reported problem has one of the codes, and is about an end of these links."""
        ends = "|".join(str(each.node_id) for each in (self.node, *self.others))
        return problem.code in codes and bool(re.match(rf"broker ({ends})\b|flyq_cluster_brokers$", problem.text))


def choose(context, node, rng, *, pair):
    """Choose the links of `node` to one other broker, or to all."""
    others = [each for each in context.nodes if each is not node]
    ports = rng.choice([("replication",), ("replication",), ("raft",), *[("replication", "raft")] * pair])
    chains = rng.choice((("INPUT",), ("OUTPUT",), ("INPUT", "OUTPUT")))
    return Links(node, [rng.choice(others)] if pair else others, ports, chains)


@contextlib.asynccontextmanager
async def cut(context, links):
    """Drop the packets. Yields the codes that show the fault."""
    context.log(f"dropping {links}")
    rules = [
        (chain, "-s" if chain == "INPUT" else "-d", other.host, "-p", "tcp", f"--{side}", number)
        for other, chain, side, number in links.selectors(context)
    ]
    async with dropping(links.node, *rules):
        # A broker that has lost both ports to the controller looks dead.
        yield {codes.LINK_DOWN, *[codes.BROKER_FENCED] * (len(links.ports) > 1)}


@contextlib.asynccontextmanager
async def delay(context, links):
    """Delay the packets that the broker sends. Yields the codes that show the fault."""
    links, delayed = links._replace(chains=("OUTPUT",)), Delay(DELAY_SECONDS)
    context.log(f"delaying {links}")
    selectors = [("to", other.host, side, number) for other, _, side, number in links.selectors(context)]
    with delayed.applied(context.network.names[links.node.node_id], links.node.host, *selectors):
        yield {codes.SLOW_LINK}
    if not delayed.packets:
        raise NoEffect("no packet was delayed")
