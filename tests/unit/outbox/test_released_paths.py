"""The modules that defined the outbox's functions and their `store` type in release 0.4.0."""

from flyq import outbox
from flyq.outbox import relay, rows, store


def test_moved_names_are_forwarded():
    assert (relay.run_relay, relay.publish_pending) == (outbox.run_relay, outbox.publish_pending)
    assert rows.Store is store.Store
    assert not hasattr(relay, "mistyped")
