"""Native workers, on the production `LockedJobs` and ranges, and a model of Kafka's share consumers."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from flyq.client.queue.locked_jobs import LockedJob, LockedJobs, Outcome
from flyq.client.queue.ranges import jobs_of, merge, split_refused
from flyq.model.messages.share import ACCEPT, REJECT, RELEASE, RENEW, RETURN, Acknowledgement
from tests.sim.queues.broker import Acknowledge, Fetch
from tests.sim.queues.events import Connection, Process
from tests.sim.queues.oracle import Delivery, Intent

if TYPE_CHECKING:
    from tests.sim.queues.world import World

TICK_SECONDS = 0.1
JOB_SECONDS = {"slow": 0.7, "long": 3.0}


class Client(Process):
    """A member that is replaced when it ends. It learns of new leaders late, so it also reaches former ones."""

    is_kafka = whole_batches = False

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.member = b"m%d" % next(world.ids)
        self.concurrency = world.rng.choice((1, 3, 6, 12))
        self.fetches: dict[int, Fetch] = {}
        self._backing_off: set[int] = set()
        self._links: dict[tuple[int, bool], Connection] = {}
        self._renewed_at = self.slow_until = world.now
        self.find_leaders()
        world.clients.append(self)
        self.after(TICK_SECONDS * world.rng.random(), self._tick)

    def kill(self) -> None:
        super().kill()
        world = self.world
        world.step("exit", self.member)
        world.clients.remove(self)
        world.after(0.5, world.leave, self.member)
        world.after(world.draw.restart_seconds, type(self), world)

    def stop(self) -> None:
        self.kill()

    def find_leaders(self) -> None:
        self.leaders = [self.world.state(partition).leader for partition in self.world.partitions]

    def link(self, broker: int, *, control: bool = False) -> Connection:
        if (link := self._links.get((broker, control))) is None or link.has_failed:
            link = self._links[broker, control] = Connection(self, self.world.brokers[broker], kafka=self.is_kafka)
        return link

    def _tick(self) -> None:
        world = self.world
        self.after(TICK_SECONDS, self._tick)
        if self._backing_off or world.rng.random() < 0.05:
            self._backing_off.clear()
            self.find_leaders()
            if self.member not in world.members() and not world.chance(0.4):
                world.join(self.member).unwrap()
        if world.now + TICK_SECONDS >= self._renewed_at + min(2, world.draw.lock_seconds / 3):
            self._renewed_at = world.now
            self.renew()
        self.step()

    def fetch(self, records: int, wait: float, attempts: int = 0, has_suspect: bool = False) -> None:
        """Start a fetch at each leader that has none."""
        for broker in sorted(set(self.leaders) - self.fetches.keys() - self._backing_off):
            partitions = [partition for partition, leader in enumerate(self.leaders) if leader == broker]
            self.world.rng.shuffle(partitions)
            request = self.fetches[broker] = Fetch(
                self.member, partitions, records, wait, attempts, has_suspect, next(self.world.ids), self.whole_batches
            )
            link = self.link(broker)
            link.call(link.broker.fetch, request, partial(self._fetched, broker, self.world.now))

    def _fetched(self, broker: int, sent_at: float, results: Any) -> None:
        if results is None:
            self._backing_off.add(broker)
        self.received(broker, results or [], sent_at)

    def duration(self, delivery: Delivery) -> float:
        if delivery.record.kind == "fatal":
            return self.world.draw.fatal_seconds
        return JOB_SECONDS.get(delivery.record.kind) or self.world.rng.choice((0.0001, 0.0001, 0.02, 0.1))

    def verdict(self, delivery: Delivery) -> int | None:
        """End a handler. Return None if it killed the process."""
        kind = delivery.record.kind
        if kind == "fatal":
            self.kill()
            return None
        if kind == "rejected":
            return REJECT
        if kind == "failing" or (kind == "flaky" and self.world.rng.random() < 0.5):
            return RELEASE
        self.world.oracle.handled(delivery)
        return ACCEPT


class KafkaConsumer(Client):
    """Sends each acknowledgement once, in the session that delivered the record."""

    is_kafka = True

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._running: list[Delivery] = []
        self._renews = world.rng.random() < 0.7
        self.whole_batches = self.concurrency in (1, 6)

    def step(self) -> None:
        if len(self._running) < self.concurrency:
            self.fetch(self.concurrency - len(self._running), 0.5)

    def received(self, broker: int, results: list, sent_at: float) -> None:
        del self.fetches[broker]
        for _, deliveries in results:
            for delivery in deliveries:
                self._running.append(delivery)
                self.after(self.duration(delivery), self._finish, delivery)
        self.step()

    def renew(self) -> None:
        for delivery in self._running if self._renews else ():
            self._send(delivery, RENEW)

    def _finish(self, delivery: Delivery) -> None:
        self._running.remove(delivery)
        if (action := self.verdict(delivery)) is not None:
            self._send(delivery, action)

    def _send(self, delivery: Delivery, action: int) -> None:
        link, items = delivery.connection, [Acknowledgement(delivery.offset, delivery.offset, action)]
        request = Acknowledge(delivery.record.partition, items, True, [Intent(delivery, action, 0)])
        link.call(link.broker.acknowledge, request, lambda _: None)


class Worker(Client):
    """Follows `worker.run`. The `record` of each `LockedJob` is the oracle's `Delivery`."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.jobs = LockedJobs(3600)
        self.jobs.lock_seconds = world.draw.lock_seconds
        self.jobs.start_reading(self.concurrency, world.draw.attempts)
        self._ending: set[int] = set()
        self._is_woken = False

    def stop(self) -> None:
        self.jobs.stop_reading()
        self.after(0.3, self._abandon)

    def _abandon(self) -> None:
        for job in list(self.jobs.running):
            self._conclude(job, RETURN)

    def _wake(self) -> None:
        """Start jobs at once. The heartbeat thread runs later, so a handler can kill the process before it sends."""
        while self.jobs.startable() > 0 and (job := self.jobs.take(self.world.now)) is not None:
            self.world.oracle.started(self, job.record)
            self._run(job)
        if not self._is_woken:
            self._is_woken = True
            self.after(0.001, self.step)

    def step(self) -> None:
        jobs, now = self.jobs, self.world.now
        self._is_woken = False
        if jobs.return_unstarted(now) | jobs.review_suspect(now):
            self._wake()
        demand, has_suspect = jobs.demand(now), jobs.suspect is not None
        is_idling = jobs.is_active and jobs.free and not demand and not jobs.waiting
        if is_idling and has_suspect and jobs.suspect.alone and jobs.suspect not in jobs.running:
            self.world.oracle.held_back(jobs.suspect.record, [job.record for job in jobs.running])
        if demand and not jobs.has_enough:
            self.fetch(demand, jobs.renewal_seconds, jobs.max_deliveries, has_suspect)
        for broker, fetch in self.fetches.items():
            if (not demand or fetch.has_suspect != has_suspect) and broker not in self._ending:
                self._ending.add(broker)
                link = self.link(broker)
                link.call(link.broker.fetch, Fetch(self.member, []), lambda _: None)
        if outcomes := jobs.take_outcomes():
            self._send(outcomes)
        if not (jobs.is_active or jobs.running or jobs.unsettled or self.fetches):
            self.kill()

    def received(self, broker: int, results: list, sent_at: float) -> None:
        if results and self.world.now < self.slow_until:
            link, deliveries = self.link(broker, control=True), [one for _, each in results for one in each]
            link.call(link.broker.renew_fetch, (self.fetches[broker].fetch_id, deliveries), lambda _: None)
            self.after(0.3, self.received, broker, results, sent_at)
            return
        batches = [jobs_of((self.world.topic, each[0].record.partition), acquired, each) for acquired, each in results]
        if self.world.now - sent_at > 1.5 * self.jobs.renewal_seconds:
            self._check_locks(broker, batches, [])
        else:
            self._hold(broker, [job for batch in batches for job in batch])

    def _check_locks(self, broker: int, batches: list[list[LockedJob]], locked: list[LockedJob]) -> None:
        def done(refused: Any) -> None:
            if refused is None:
                for outcome in renewals:
                    self.jobs.give_back(outcome.job)
            else:
                locked.extend(outcome.job for outcome in split_refused(renewals, refused)[0])
            self._check_locks(broker, batches, locked)

        if batches:
            renewals = [Outcome(job, RENEW) for job in batches.pop()]
            self._request(broker, renewals, done)
        else:
            self._hold(broker, locked)

    def _hold(self, broker: int, jobs: list[LockedJob]) -> None:
        for job in jobs:
            job.record.received_at = self.world.now
        self.jobs.received(jobs, self.world.now)
        del self.fetches[broker]
        self._ending.discard(broker)
        self._wake()

    # -- handlers ---------------------------------------------------------------------------------------------

    def _run(self, job: LockedJob) -> None:
        if self.jobs.is_exhausted(job):
            self.after(0.005, self._write_letter, job)
        elif self.world.draw.page_records and self.world.rng.random() < 0.3:  # the job has a later due time
            self.after(0.001, self._defer, job)
        else:
            self.after(self.duration(job.record), self._finish, job)

    def _defer(self, job: LockedJob) -> None:
        if job in self.jobs.running:
            self._conclude(job, RETURN, self.world.rng.choice((300, 800, 1500, 3000)))

    def _finish(self, job: LockedJob) -> None:
        if job not in self.jobs.running or (action := self.verdict(job.record)) is None:
            return
        if action != RELEASE:
            self._conclude(job, action)
        elif job.count < self.world.draw.attempts:
            self._conclude(job, RELEASE, self.world.rng.choice((0, 0, 300, 1500)))
        elif job.is_lost:
            self._conclude(job, RETURN)
        else:
            self._write_letter(job)

    def _write_letter(self, job: LockedJob) -> None:
        if job not in self.jobs.running:
            return
        if self.world.can_write_letter():
            self.world.oracle.dead_lettered(job.record)
            self._conclude(job, ACCEPT)
        else:
            self.after(0.3, self._write_letter, job)

    def _conclude(self, job: LockedJob, action: int, delay_ms: int = 0) -> None:
        self.world.oracle.ended(job.record)
        self.jobs.finish(Outcome(job, action, delay_ms), self.world.now)
        self.jobs.free += 1
        self._wake()

    # -- acknowledgements -------------------------------------------------------------------------------------

    def renew(self) -> None:
        self._send([Outcome(job, RENEW) for job in self.jobs.renewable()])

    def _send(self, outcomes: list[Outcome]) -> None:
        for partition in sorted({outcome.job.key[1] for outcome in outcomes}):
            batch = [outcome for outcome in outcomes if outcome.job.key[1] == partition]
            self._request(self.leaders[partition], batch, partial(self._acknowledged, batch))

    def _request(self, broker: int, outcomes: list[Outcome], done: Any) -> None:
        intents = [Intent(outcome.job.record, outcome.action, outcome.delay_ms) for outcome in outcomes]
        flush = any(outcome.job.suspect for outcome in outcomes)
        link = self.link(broker, control=True)
        link.call(
            link.broker.acknowledge, Acknowledge(outcomes[0].job.key[1], merge(outcomes), flush, intents), done, 0.6
        )

    def _acknowledged(self, outcomes: list[Outcome], refused: Any) -> None:
        is_renewal = outcomes[0].action == RENEW
        if refused is None:
            self.find_leaders()
            if not is_renewal:
                self.after(0.1, self._send, outcomes)
            return
        applied, lost = split_refused(outcomes, refused)
        for outcome in lost:
            outcome.job.is_lost = True
        if not is_renewal:
            self.world.oracle.reported([outcome.job.record for outcome in applied if outcome.action == ACCEPT])
            self.jobs.settled(applied, self.world.now)
            self.jobs.settled(lost, self.world.now, refused=True)
            for outcome in outcomes:
                outcome.job.record.received_at = self.world.now  # a suspect waits from the confirmation of its start
            self._wake()
