"""The last commit of a run is retried."""

from unittest.mock import AsyncMock, Mock

import pytest

from flyq.client.group.run.confirmation import Confirmation, ConfirmationInputs


@pytest.mark.parametrize("uncommitted", [{}, {"partition": 5}], ids=["committed", "timed out"])
async def test_automatic_commits_continue_after_the_run_until_its_records_are_committed(uncommitted):
    session = Mock(commit_processed=AsyncMock(side_effect=TimeoutError if uncommitted else None))
    session.assignments.offsets_to_commit.return_value = uncommitted
    await Confirmation(ConfirmationInputs(Mock(), Mock(), session, Mock(), Mock())).end(1.0)
    assert session.restore_auto_commits.called == (not uncommitted)
