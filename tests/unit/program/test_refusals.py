"""When a long-running command gives up on its credentials."""

from flyq.errors import AuthenticationFailed
from flyq.program.refusals import GRACE_SECONDS, RefusalTimer

REFUSAL = AuthenticationFailed("the password is wrong")


def test_only_an_unbroken_series_of_refusals_ends_a_command():
    timer = RefusalTimer()
    assert not timer.observe(REFUSAL, 0)
    assert not timer.observe(None, 1)
    assert not timer.observe(REFUSAL, GRACE_SECONDS)
    assert not timer.observe(REFUSAL, 2 * GRACE_SECONDS - 1)
    assert timer.observe(REFUSAL, 2 * GRACE_SECONDS).message.endswith("refused for 30 s: the password is wrong")
