"""Find and describe the voters of the metadata quorum."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from flyq.model.units import number_list

if TYPE_CHECKING:
    from flyq.model.messages.cluster import DescribeRaftResponse

RAISE_REPLICATION = "flyq admin cluster rebalance --min-replication-factor 3 --wait"


def current_voters(responses: Iterable[DescribeRaftResponse]) -> list[int]:
    """Return the voters according to the most up-to-date node. Others may not have seen a change yet."""
    newest = max(responses, key=lambda response: (response.has_lease, response.commit), default=None)
    return sorted(voter.node_id for voter in newest.voters) if newest else []


def even_voters_warning(voter_ids: Sequence[int]) -> str:
    """Describe an even number of voters. Returns an empty string for an odd number."""
    count = len(voter_ids)
    if not count or count % 2:
        return ""
    return f"the {count} voters ({number_list(voter_ids)}) tolerate no more failures than {count - 1} would"
