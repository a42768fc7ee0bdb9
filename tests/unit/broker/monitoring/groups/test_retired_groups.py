"""The file of retired groups catches up after a failed write."""

from flyq.broker.monitoring.groups.usage import RetiredGroupsFile
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.reports.lag_rules import Usage


async def test_a_failed_write_is_repeated_and_logged_once(tmp_path, caplog):
    directory, content = tmp_path / "missing", ({b"g": (Usage.REPLACED, 7)}, {(b"h", "t"): 8})
    file, reopened = (RetiredGroupsFile(OsFileSystem(), str(directory), None) for _ in range(2))
    for _ in range(2):
        await file.save(*content)
    directory.mkdir()
    await file.save(*content)
    await reopened.load()
    assert (reopened.retired, reopened.dropped) == content
    assert caplog.text.count("cannot write") == 1
