"""The modules of the compiled core, which a release build compiles with mypyc.

See "Changing a compiled module" in CONTRIBUTING.md for their rules.
"""

from __future__ import annotations

from typing import Final

MODULES: Final = (
    "flyq.broker.services.writes.preparation",
    "flyq.broker.services.writes.produce",
    "flyq.broker.services.writes.produce_reply",
    "flyq.broker.telemetry",
    "flyq.groups.commits",
    "flyq.kafka.batch_order",
    "flyq.kafka.connection",
    "flyq.kafka.handlers.offset_commit",
    "flyq.kafka.handlers.produce",
    "flyq.kafka.replies",
    "flyq.kafka.session",
    "flyq.net.deadlines",
    "flyq.net.peer.frame",
    "flyq.net.peer.round_trips",
    "flyq.net.peer.send_queue",
    "flyq.net.scheduler",
    "flyq.net.server",
    "flyq.records.checks.inline_check",
    "flyq.replica.core.engine",
    "flyq.replica.core.follower",
    "flyq.replica.core.follower_starts",
    "flyq.replica.core.frame_codec",
    "flyq.replica.core.isr",
    "flyq.replica.core.leader",
    "flyq.replica.core.lease",
    "flyq.replica.core.links",
    "flyq.replica.core.markers",
    "flyq.replica.core.messages",
    "flyq.replica.core.outputs",
    "flyq.replica.core.produce",
    "flyq.replica.core.progress",
    "flyq.replica.core.push",
    "flyq.replica.core.replica",
    "flyq.replica.core.state",
    "flyq.replica.core.store",
    "flyq.replica.core.tail",
    "flyq.replica.driver",
    "flyq.storage.flush_policy",
    "flyq.storage.log.log",
    "flyq.storage.log.offset_range",
    "flyq.storage.log.replica_log",
    "flyq.storage.producers.sequence_check",
    "flyq.storage.producers.state",
    "flyq.storage.producers.window",
    "flyq.storage.segment.epochs",
    "flyq.telemetry.cells",
)
