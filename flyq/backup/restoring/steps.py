"""The steps of a restore, for the command and for `Admin`: choose a backup, plan, verify, confirm and run."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, nullcontext, suppress
from typing import NamedTuple

from flyq.backup.directory import BackupDirectory
from flyq.backup.from_store.manifest import STORE_OPTIONS, StoreOptions, is_store, store_manifest
from flyq.backup.from_store.source import SKIP_ADVICE, StoreSource
from flyq.backup.manifest import DataFile, Manifest
from flyq.backup.restoring.access_plan import describe_access
from flyq.backup.restoring.execution import RestoreRun
from flyq.backup.restoring.fallback import fallback_advice
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.backup.restoring.schemas import plan_schemas, select_schemas
from flyq.backup.restoring.survey import is_started, plan_restore
from flyq.client.bulk.remote import Remote
from flyq.client.cluster.client_like import ClientLike
from flyq.client.cluster.cluster import Cluster
from flyq.host.clock import SystemClock
from flyq.model.errors import CorruptState, FlyqError, UnknownTopic, UsageError
from flyq.model.inputs.times import format_time_ms
from flyq.model.messages.backup import ClusterMetadata
from flyq.model.units import short_seconds

_log = logging.getLogger("flyq.backup")

_MAX_NEW_PLANS = 3


class Choice(NamedTuple):
    """A backup, the options with its selected topics, and warnings about choosing it."""

    manifest: Manifest
    options: RestoreOptions
    warnings: list[str]

    def files(self) -> list[DataFile]:
        return list(self.manifest.files(None if self.options.topics is None else list(self.options.topics)))


class Reporter:
    """Tells the user about a restore. This one logs, and the command overrides it."""

    def verifying(self, size: int) -> AbstractContextManager[Callable[[int], None]]:
        """Surround the verification of `size` bytes, and yield a function that receives the progress."""
        return nullcontext(lambda _: None)

    def restoring(self, plan: RestorePlan, job: RestoreRun) -> AbstractContextManager[Callable[[int], None]]:
        """Like `verifying`, for the changes to the cluster."""
        return nullcontext(lambda _: None)

    def warn(self, message: str) -> None:
        _log.warning("%s", message)

    def damaged(self, problems: list[str], advice: str) -> CorruptState:
        """Return the error for damaged or missing files, which ends with `advice`."""
        return damage_error(problems, advice)

    def approve(self, plan: RestorePlan) -> bool:
        """Show the plan, and return whether to carry it out."""
        for line in announcement(plan):
            _log.info("%s", line)
        for line in plan.restarts:
            self.warn(line)
        return True


def damage_error(problems: list[str], advice: str) -> CorruptState:
    return CorruptState(f"the backup has {len(problems)} damaged or missing file(s): {'; '.join(problems[:3])}{advice}")


def announcement(plan: RestorePlan) -> list[str]:
    """Name the backup, its age, and each credential and grant that it brings back."""
    age = f"{short_seconds(abs(plan.age_ms) / 1000)} {'old' if plan.age_ms >= 0 else 'ahead of this clock'}"
    source = "remote store, whose newest record is" if plan.from_store else f"backup {plan.backup_id}"
    heading = f"{source} of {format_time_ms(plan.created_ms)}, {age}"
    return [heading, *(f"  brings back {item}" for item in describe_access(plan.additions))]


class RestoreSteps:
    """One restore. `choose` and the constructor read the location, with blocking I/O. Both raise `FlyqError`.

    `skip_precheck` is only for a remote store, whose blocks are each verified before they are sent to a broker.
    """

    def __init__(
        self,
        directory: BackupDirectory,
        choose: Callable[[], Choice],
        reporter: Reporter,
        *,
        skip_precheck: bool = False,
    ) -> None:
        self._directory = directory
        self._choose = choose
        self._reporter = reporter
        self._skip_precheck = skip_precheck
        self._choice = choose()
        self._new_plans = 0

    async def run(
        self, connect: Callable[[], AbstractAsyncContextManager[ClientLike | Cluster]]
    ) -> tuple[RestorePlan, RestoreRun]:
        """Restore the backup. Raises `FlyqError`, but a standby run reports damage in `RestoreRun.failures`."""
        async with AsyncExitStack() as stack:
            try:
                remote = Remote(await stack.enter_async_context(connect()))
                cluster = await remote.metadata()
            except FlyqError as error:
                # Damage takes precedence, because a retry cannot help.
                if not self._choice.options.standby and not self._skip_precheck:
                    self._reporter.warn(f"only verifying the backup: {error.message}")
                    if problems := await self._problems(self._choice.files()):
                        raise self._reporter.damaged(list(problems.values()), await self._advice(problems)) from None
                raise
            return await self._run(remote, cluster)

    async def _run(self, remote: Remote, cluster: ClusterMetadata) -> tuple[RestorePlan, RestoreRun]:
        while True:
            plan, problems = await self._verified_plan(remote, cluster)
            if problems and await self._choose_again():
                continue
            advice = await self._advice(problems) if problems else ""
            if plan is None or (problems and not plan.standby):
                raise self._reporter.damaged(list(problems.values()), advice)
            plan.warnings[:0] = self._choice.warnings
            await plan_schemas(remote, self._directory, self._choice.manifest, plan)
            job = RestoreRun(remote, self._directory, plan)
            for topic in plan.pending:
                if found := [problems[file.name] for file in topic.all_missing_files if file.name in problems]:
                    job.failures[topic.new.name] = damage_error(found, advice).message
            await job.validate()
            if not self._reporter.approve(plan):
                return plan, job
            with self._reporter.restoring(plan, job) as advance:
                await job.run(advance)
            if not (job.failures and await self._choose_again()):
                return plan, job

    async def _verified_plan(
        self, remote: Remote, cluster: ClusterMetadata
    ) -> tuple[RestorePlan | None, dict[str, str]]:
        manifest, options, _ = self._choice
        options = await select_schemas(remote, cluster, manifest, options)
        if self._skip_precheck:
            return await plan_restore(remote, manifest, options, SystemClock().wall_ms()), {}
        verified: set[str] = set()
        if not options.standby and not any(is_started(topic, manifest) for topic in cluster.topics):
            # Every file is needed. Reading them can take hours, after which a plan would be outdated.
            files = self._choice._replace(options=options).files()
            if problems := await self._problems(files):
                return None, problems
            verified = {file.name for file in files}
        plan = await plan_restore(remote, manifest, options, SystemClock().wall_ms())
        files = [file for topic in plan.pending for file in topic.all_missing_files if file.name not in verified]
        return plan, await self._problems(files) if files else {}

    async def _problems(self, files: list[DataFile]) -> dict[str, str]:
        stopped = threading.Event()

        def on_progress(size: int) -> None:
            if stopped.is_set():  # otherwise an interrupted command would wait for all files
                raise asyncio.CancelledError
            advance(size)

        with self._reporter.verifying(sum(file.size for file in files)) as advance:
            try:
                return await asyncio.to_thread(self._directory.problems, files, on_progress)
            except asyncio.CancelledError:
                stopped.set()
                self._directory.storage.stop_retrying()
                raise

    async def _advice(self, problems: dict[str, str]) -> str:
        manifest, options, _ = self._choice
        if options.from_store:
            return SKIP_ADVICE
        return await asyncio.to_thread(fallback_advice, self._directory, manifest, problems, options.topics)

    async def _choose_again(self) -> bool:
        """Return whether there is a newer backup to use. Its run may have removed the files that are missing."""
        if self._new_plans == _MAX_NEW_PLANS:
            return False
        self._new_plans += 1
        before = self._choice.manifest.backup_id
        with suppress(UsageError, UnknownTopic):  # the requested backup has expired, so report its files
            self._choice = await asyncio.to_thread(self._choose)
        return self._choice.manifest.backup_id != before


class StoreRequest(NamedTuple):
    """The arguments of a restore for the case that its location is a remote store. No `names` means all topics."""

    names: Sequence[str]
    options: RestoreOptions
    store: StoreOptions


def open_restore(
    directory: BackupDirectory, choose: Callable[[], Choice], request: StoreRequest | None, reporter: Reporter
) -> RestoreSteps:
    """Return the steps for a backup, or for a remote store unless `request` is None. Blocks, and raises `FlyqError`."""
    if request is None or not request.store.are_given:
        try:
            return RestoreSteps(directory, choose, reporter)
        except CorruptState:
            if request is None or not is_store(directory.storage):
                raise
    source, (names, options, store) = StoreSource(directory.storage), request
    options = options._replace(access=False, from_store=True)
    options.check()

    def choose_objects() -> Choice:
        manifest, warnings = store_manifest(source, names, store, SystemClock().wall_ms())
        return Choice(manifest, options._replace(topics=list(manifest.partitions)), warnings)

    return RestoreSteps(source, choose_objects, reporter, skip_precheck=store.skip_precheck)


def store_request(
    names: Sequence[str], options: RestoreOptions, store: StoreOptions, *, names_backup: bool
) -> StoreRequest | None:
    """Return None if the user has chosen a backup. Raises `UsageError` if the options contradict each other."""
    if names_backup and store.are_given:
        raise UsageError(f"{STORE_OPTIONS} are for a remote store, which has no backups")
    if store.skip_precheck and options.replace:
        raise UsageError(
            "--skip-precheck cannot be combined with --replace, because a damaged object would leave the topic closed; "
            "use --rename"
        )
    return None if names_backup else StoreRequest(names, options, store)
