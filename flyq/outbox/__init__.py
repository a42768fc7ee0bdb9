"""A transactional outbox: records are stored in the application's database transaction, and a relay publishes them.

Applications write with `flyq.outbox.django` or `flyq.outbox.sqlalchemy`.

`blocking.py`, `batching.py` and `copies.py` are the relay's state machines, which `publisher.py` and `relay.py` drive.
"""

from flyq.outbox.api import apublish_pending, publish_pending, run_relay

__all__ = ["apublish_pending", "publish_pending", "run_relay"]
