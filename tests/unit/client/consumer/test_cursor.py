"""A cursor stops when membership may have changed, and reports exactly what it returned."""

from __future__ import annotations

import threading
import time
from itertools import islice
from math import inf

import pytest

from flyq.client.consumer.cursor import Cursor
from flyq.host.clock import boot_time

RECORDS = list(range(9))


class Member:
    view = "view"
    since = -inf

    def mark_busy(self, since):
        self.since = since


def wait_until(deadline):
    while boot_time() <= deadline:
        time.sleep(0.001)


@pytest.mark.parametrize("member", [None, Member()])
@pytest.mark.parametrize("count", [0, 3, 7, 8])
def test_stop(member, count):
    cursor = Cursor(RECORDS, 2, member, Member.view, inf)
    records = iter(cursor)
    assert list(islice(records, count)) == RECORDS[2 : 2 + count]
    assert cursor.stop() == min(2 + count, 9)
    assert not list(records) and not list(cursor)


def test_a_new_view_ends_the_iteration():
    cursor = Cursor(RECORDS, 0, member := Member(), member.view, inf)
    for _ in cursor:
        member.view = "another"
    assert cursor.stop() == 1


def test_an_expired_session_ends_the_iteration():
    cursor = Cursor(RECORDS, 0, Member(), Member.view, until := boot_time() + 0.02)
    for _ in cursor:
        wait_until(until)
    assert cursor.stop() <= 1


def test_each_slow_record_restarts_the_poll_interval():
    requested = boot_time() - 0.001
    for _ in Cursor(RECORDS, 0, member := Member(), member.view, inf):
        assert member.since >= requested
        wait_until((requested := boot_time()) + 0.002)


def test_stop_from_another_thread():
    cursor = Cursor(list(range(500_000)), 0, Member(), Member.view, inf)
    seen, started = [], threading.Event()

    def read():
        for record in cursor:
            seen.append(record)
            started.set()

    thread = threading.Thread(target=read)
    thread.start()
    started.wait()
    end = cursor.stop()
    thread.join()
    assert seen == list(range(end))


def test_a_record_that_a_signal_handler_takes_meanwhile_is_not_repeated():
    found = []

    class Interrupted(Member):
        def mark_busy(self, since):
            if not found:
                found.append(None)
                found[0] = next(cursor)

    cursor = Cursor(RECORDS, 0, Interrupted(), Member.view, inf)
    found += list(cursor)
    assert found == RECORDS
