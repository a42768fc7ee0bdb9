"""A transactional outbox: records are stored in the application's database transaction, and a relay publishes them.

Applications write with `flyq.outbox.django` or `flyq.outbox.sqlalchemy`.
"""

from flyq.outbox.relay import publish_pending, run_relay

__all__ = ["publish_pending", "run_relay"]
