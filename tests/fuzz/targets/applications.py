"""Records that the outbox relay and the task worker read from topics."""

from uuid import UUID

from flyq import Fail
from flyq.client.periodic.schedule import TICK_HEADER
from flyq.outbox.checkpoint import Checkpoint, decode_checkpoint
from flyq.tasks.messages import Job, decode_job
from tests.fuzz.target import CBOR, Target

_JOB = Job("daily", "shop.tasks.bill", [1, "a"], {"b": None}).encode()

TARGETS = (
    Target(
        "outbox-checkpoint",
        lambda data: decode_checkpoint(data, {}),
        [Checkpoint([1], [UUID(int=1)]).value()],
        tree=CBOR,
    ),
    Target("task", lambda data: decode_job(data, ()), [_JOB], (Fail,)),
    Target("task-tick", lambda data: decode_job(_JOB, [(TICK_HEADER, data)]), [b"1700000000000"], (Fail,)),
)
