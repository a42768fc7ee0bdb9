"""Whether a broker setting should be equal on all brokers, and whether it can affect another broker."""

from __future__ import annotations

from typing import Final, NamedTuple


class Agreement(NamedTuple):
    """The relation of a setting to the other brokers of a cluster.

    Attributes:
        should_be_equal: A lasting difference between brokers is probably a mistake. Of a path, only whether it is set
            should be equal.
        affects_other_brokers: The value changes what other brokers receive, wait for, store or tell their clients.
    """

    should_be_equal: bool
    affects_other_brokers: bool


LOCAL: Final = Agreement(should_be_equal=False, affects_other_brokers=False)
"""Concerns only this process, such as its log level."""
PER_BROKER: Final = Agreement(should_be_equal=False, affects_other_brokers=True)
"""Each broker has its own value, which other brokers notice, such as its rack."""
EQUAL_FOR_CLIENTS: Final = Agreement(should_be_equal=True, affects_other_brokers=False)
"""If it differs, a client's result depends on the broker that it asks, as with `kafka.num_partitions`."""
EQUAL: Final = Agreement(should_be_equal=True, affects_other_brokers=True)
"""If it differs, brokers treat the same partition or group differently, as with `log.retention_ms`."""
