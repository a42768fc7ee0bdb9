"""Random batches and configurations, all from one seed."""

from __future__ import annotations

import random
from typing import NamedTuple

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import build_batch
from flyq.records.header import BatchHeader, parse_header, stamp_producer
from flyq.records.message import Message
from tests.sim.log_model import ModelBatch, Producers, replay_producers, stamped
from tests.support.clock import ManualClock

CODECS = (0, 0, 0, 1, 2, 3, 4)


class Produced(NamedTuple):
    """Batches ready to append: bytes, positions and headers, and what the model expects of them."""

    data: bytearray
    batches: list[tuple[int, BatchHeader]]
    expected: list[ModelBatch]


class InputGenerator:
    """Generates the batches and configurations of a run."""

    def __init__(self, rng: random.Random, clock: ManualClock) -> None:
        self.rng = rng
        self.clock = clock
        self._created_at: dict[tuple[int, int, int], float] = {}
        """When each batch (producer, epoch, first sequence) was made, by the monotonic clock."""

    def produce(self, count: int, offset: int, epoch: int, known: Producers | None = None) -> Produced:
        """Build random batches of `epoch`, starting at `offset`. `known` is the current producer state."""
        known = known or {}
        data, batches, expected = bytearray(), [], []
        for _ in range(count):
            messages = self.messages()
            batch = build_batch(messages, now_ms=self.clock.wall_ms(), codec=self.rng.choice(CODECS))
            producer = self.producer(replay_producers(known, expected))
            if producer[0] >= 0:
                stamp_producer(batch, *producer)
            batches.append((len(data), parse_header(batch)))
            data += batch
            expected.append(stamped(bytes(batch), offset, epoch, messages, producer))
            offset = expected[-1].end
        return Produced(data, batches, expected)

    def producer(self, known: Producers) -> tuple[int, int, int]:
        """Pick a producer id, epoch and first sequence, usually a known producer's next.

        Otherwise it is a new epoch, a new producer or an arbitrary sequence, which a follower sees when a producer
        expired only on the leader. Producers that may have expired are not reused.
        """
        if self.rng.random() < 0.4:
            return (-1, -1, -1)
        live = [pid for pid, state in known.items() if self.idle_seconds(pid, state) < 20 * 3600]
        kind = self.rng.random()
        if not live or kind < 0.1:
            pid, epoch, first = self.rng.randrange(10**6), 0, self.rng.choice((0, 0, 2**31 - 3))
        else:
            pid = self.rng.choice(live)
            epoch, window = known[pid]
            first = (window[-1][1] + 1) % 2**31
            if kind < 0.2:
                epoch, first = epoch + 1, 0
            elif kind < 0.25:
                first = self.rng.randrange(2**31)
        self._created_at[pid, epoch, first] = self.clock.monotonic()
        return (pid, epoch, first)

    def idle_seconds(self, pid: int, state: tuple[int, tuple[tuple[int, int, int], ...]]) -> float:
        """Return the seconds since the newest batch in the producer's state.

        Later batches that were lost in a crash do not count, because the log cannot know of them (P4).
        """
        epoch, window = state
        now = self.clock.monotonic()
        return now - self._created_at.get((pid, epoch, window[-1][0]), now)

    def messages(self) -> list[Message]:
        """Timestamps mostly rise; some producers have wrong clocks."""
        now = self.clock.wall_ms()
        result = []
        for _ in range(self.rng.choice((1, 1, 2, 5, 30))):
            skew = self.rng.choice((0, 0, 0, 0, -5000, 5000))
            value = None if self.rng.random() < 0.1 else self.rng.randbytes(self.rng.choice((0, 10, 100, 600)))
            result.append(Message(value, key=b"k", timestamp=now + skew + self.rng.randint(0, 20)))
        return result

    @staticmethod
    def as_follower(produced: Produced) -> tuple[bytes, list[tuple[int, BatchHeader]]]:
        """Return the batches as a leader pushes them, with offsets and epochs set."""
        data = b"".join(batch.data for batch in produced.expected)
        return data, [(position, parse_header(data, position)) for position, _ in produced.batches]

    def config(self) -> TopicConfig:
        return TopicConfig(
            segment_bytes=self.rng.choice((4096, 4096, 8192, 32768)),
            segment_ms=self.rng.choice((1000, 10**9)),
            retention_ms=self.rng.choice((-1, 1000, 10**7)),
            retention_bytes=self.rng.choice((-1, 4096, 16384)),
            file_delete_delay_ms=self.rng.choice((0, 0, 60_000)),
            index_strategy=self.rng.choice(("sparse-bytes", "sparse-records", "per-batch")),
            index_strategy_partitions="1=sparse-time",
            index_interval_bytes=self.rng.choice((64, 512, 4096)),
            index_interval_records=10,
            index_interval_ms=50,
        )
