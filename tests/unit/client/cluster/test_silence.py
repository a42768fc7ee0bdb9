"""Only time in which the client could have read a response counts as the brokers' silence."""

from itertools import count

import pytest

from flyq.client.cluster.silence import CHECK_SECONDS, Silence

LIMIT = 5.0


class SilentBrokers:
    connections = ()

    def link_wait(self, seconds):
        return 0.0

    def spawn(self, work, name):
        work.close()


def seconds_until_exceeded(silence, start):
    return next(seconds for seconds in count(0, CHECK_SECONDS) if silence.exceeds(LIMIT, start + seconds))


def test_silence_exceeds_the_limit_on_time():
    assert seconds_until_exceeded(Silence(SilentBrokers()), 0) == pytest.approx(LIMIT, abs=2 * CHECK_SECONDS)


@pytest.mark.parametrize("blocked_seconds", [2, 4.9, 6, 600])
def test_a_blocked_event_loop_is_not_silence(blocked_seconds):
    silence = Silence(SilentBrokers())
    assert not any(silence.exceeds(LIMIT, number * blocked_seconds) for number in range(3))
    assert LIMIT - 2 < seconds_until_exceeded(silence, 3 * blocked_seconds) < LIMIT + 1


def test_an_old_silence_is_forgotten():
    silence = Silence(SilentBrokers())
    seconds_until_exceeded(silence, 0)
    assert not silence.exceeds(LIMIT, 60)
