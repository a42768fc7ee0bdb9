"""Makes consumers use the runners that have only the rules, without passes."""

from flyq.client.group import consumer
from flyq.client.group.confirm_at_commit import ConfirmAtCommitRunner
from flyq.client.group.exactly_once import ExactlyOnceRunner
from flyq.client.group.runner import Runner

VARIABLE = "FLYQ_TEST_PLAIN_RUNNER"


def install(assign=setattr):
    for plain in (Runner, ConfirmAtCommitRunner, ExactlyOnceRunner):
        name = plain.__name__.replace("Runner", "PassRunner")
        assert issubclass(getattr(consumer, name), plain)
        assign(consumer, name, plain)
