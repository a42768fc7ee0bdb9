"""Repeated warnings are limited, and none goes uncounted."""

from flyq.client.events import Notifier
from flyq.client.repeats import BURST, INTERVAL_SECONDS, Admitted, Repeats


def test_each_key_gets_a_burst_in_each_interval():
    repeats, key = Repeats(), ("kind", "a")
    found = [repeats.admit(key, 0) for _ in range(BURST + 3)]
    assert found == [Admitted(0, False)] * (BURST - 1) + [Admitted(0, True)] + [None] * 3
    assert repeats.admit(("kind", "b"), 0) == Admitted(0, False)
    assert repeats.admit(key, INTERVAL_SECONDS - 1) is None
    assert repeats.admit(key, INTERVAL_SECONDS) == Admitted(4, False)


def test_many_keys_use_bounded_memory_and_keep_the_counts():
    repeats = Repeats()
    for number in [0] * (BURST + 2) + list(range(1, 5000)):
        repeats.admit(("kind", str(number)), 0)
    assert len(repeats._intervals) <= 1000
    assert repeats.take_omitted() == {("kind", "0"): 2}
    assert repeats.take_omitted() == {}


def test_only_the_log_is_limited_and_closing_reports_the_rest(caplog):
    seen = []
    notifier = Notifier(seen.append)
    for number in range(100):
        notifier.emit("delivery_failed", f"{number} records", topic="t", error="UnknownTopic")
        notifier.emit("record_dropped", f"offset {number}")
    notifier.emit("closed", "")
    assert len(seen) == 201 and notifier.counts["delivery_failed"] == caplog.text.count("record_dropped") == 100
    assert caplog.text.count("delivery_failed") == BURST + 1
    assert caplog.messages[-1] == "delivery_failed: 95 further warnings for topic t UnknownTopic were omitted"
