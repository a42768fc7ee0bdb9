"""A leader from which a new replica copies its log."""

from flyq.metadata.image.image import Reassignment
from flyq.replica.core.messages import GAP
from tests.support.replica.replicas import Bench

RECORDS = 100


def leader(policy="group"):
    """Broker 1 as the sole replica."""
    bench = Bench(1, policy, min_insync=1)
    bench.apply_state(replicas=(1,), isr=(1,), leader_epoch=2)
    for _ in range(RECORDS):
        bench.produce("x" * 1000)
        bench.run()
    return bench


def add_replica(bench, throttle=0):
    bench.apply_state(replicas=(1, 2), reassignment=Reassignment((1,), (1, 2), throttle))
    bench.ack(2, -1, code=GAP, hint=0)
    bench.run()
    return bench.replica.leader.pusher.followers[2]


def copied_bytes(bench, progress, seconds):
    for _ in range(seconds * 40):
        bench.ack(2, progress.next, rewinds=progress.rewinds)
        bench.advance(0.025)
        bench.run()
    return sum(len(push.data) for push in bench.pushes(2))
