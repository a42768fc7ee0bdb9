"""A share group's leader on the metadata state machine, with a log that has every record."""

from __future__ import annotations

from flyq.groups.members import Moment
from flyq.groups.share.inputs import Demand, Span
from flyq.groups.share.leader import ShareLeader
from flyq.metadata.commands.commands import encode_command
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.messages.share import ACCEPT, Acknowledgement
from flyq.model.request import Peer
from tests.formats.write_metadata import share_machine

GROUP = b"workers"
KEY = GROUP, 3, 0
WORKER = Peer()


class Log:
    start, end, error = 0, 100_000, None

    def find(self, offset):
        return Span(offset, self.end)

    def take(self, first, end):
        return end


class World:
    def __init__(self):
        self.machine, self.now, self.index = share_machine(2), 0.0, 100
        self.machine.image = self.machine.image.with_feature_level(self.machine.image.index, HIGHEST_LEVEL)
        self.clock_error = 0
        self.restart()

    def restart(self):
        self.leader = ShareLeader(1, self.machine.image, self, self.now, standalone=True)

    def start(self, state):
        return Log.start

    @property
    def moment(self):
        return Moment(self.now, int((self.now + self.clock_error) * 1000), True)

    def apply(self, command):
        self.index += 1
        reply = self.machine.apply(self.index, encode_command(command)).reply.unwrap()
        self.leader.metadata(self.machine.image, self.now)
        return reply.get("codes")

    def store(self, after=0.2):
        self.now += after
        self.leader.tick(KEY, self.moment)
        if command := self.leader.take_command(self.moment):
            self.leader.command_done(self.apply(command), self.now)
        return self.machine.image.groups.group(GROUP).offsets[3, 0].share

    def fetch(self, records, holder=WORKER, takes_suspect=True, whole_batches=False):
        demand = Demand(holder, records, 0, lambda: takes_suspect, whole_batches=whole_batches)
        return self.leader.acquire(self.leader.open(KEY, self.now), demand, Log(), self.moment)

    def acknowledge(self, acquired, action=ACCEPT, holder=WORKER, delay_ms=0):
        items = [Acknowledgement(a.first, a.last, action, a.token, delay_ms) for a in acquired]
        return self.leader.acknowledge(object(), KEY, holder, items, self.moment)


def ranges(acquired):
    return [(a.first, a.last, a.count) for a in acquired]
