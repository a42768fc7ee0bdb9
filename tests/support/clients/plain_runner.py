"""Makes consumers use the runner that has only the rules, without passes or threads that take records."""

from flyq.client.group import consumer
from flyq.client.group.run.runner import Runner

VARIABLE = "FLYQ_TEST_PLAIN_RUNNER"


def install(assign=setattr):
    assert issubclass(consumer.PassRunner, Runner)
    assign(consumer, "PassRunner", Runner)
    assign(consumer, "ThreadRunner", Runner)
