"""Detects a restored volume and prepares it for the broker.

The files of a snapshot look like those after a power failure, but a snapshot is restored into a new claim. Each volume
therefore records the UID of its claim.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection

import msgspec

from flyq.app.kubernetes.api import Api
from flyq.app.kubernetes.pod import Pod
from flyq.app.kubernetes.restored import VoterReport, choose_quorum
from flyq.app.kubernetes.volume import set_metadata_aside
from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.errors import NotAvailable, StorageFull
from flyq.raft.store import offline
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.datadir.incarnation import mark_restored

_log = logging.getLogger("flyq.broker")

AskVoter = Callable[[int], Awaitable[VoterReport | None]]
FindVoters = Callable[[], Awaitable[Collection[int]]]
"""Returns the ordinals of the current voters."""


class _Record(msgspec.Struct, frozen=True):
    """The UIDs of the volume's claim and of the last pod that checked it. `quorum` is as in `VoterReport`."""

    claim: str
    pod: str = ""
    quorum: tuple[str, ...] = ()


class ClaimCheck:
    """Checks a volume that has a data directory. Methods raise `FlyqError`, and can be interrupted and repeated."""

    def __init__(self, api: Api, fs: FileSystem, pod: Pod, ask_voter: AskVoter) -> None:
        self._api, self._fs, self._pod, self._ask_voter = api, fs, pod, ask_voter
        self._path, self._raft = f"{pod.data_dir}/claim.json", f"{pod.data_dir}/raft"
        self._record: _Record | None = None
        self._waiting: VoterReport | None = None
        self._passed = False
        self.recovering = False
        """Whether the cluster continues from restored volumes, and this pod still has to recover its partitions."""

    @property
    def uid(self) -> str:
        """The UID of the claim, or an empty string if it is not known."""
        return self._record.claim if self._record else ""

    async def run(self, find_voters: FindVoters) -> None:
        """Return if the broker may start. Raises `NotReady` or `NotAvailable` if the caller must try again."""
        if not self._passed:
            with translate_os_errors("checking whether the volume was restored", self._pod.data_dir):
                await self._check(find_voters)
        self._passed = True

    async def report(self) -> VoterReport | None:
        """Return this voter's report, or None while it is not known whether the volume was restored."""
        if not self._passed:
            return self._waiting
        full_member = await asyncio.to_thread(offline.is_full_member, self._fs, self._raft)
        return VoterReport(full_member, quorum=self._record.quorum if self._record else ())

    async def record(self) -> None:
        """Record the claim and this pod, if `run` was unable to."""
        if self._record is None or self._record.pod != self._pod.uid:
            record = self._record or _Record(await self._api.read_claim_uid(self._pod.claim))
            await asyncio.to_thread(self._write, record.claim, record.quorum)

    async def _check(self, find_voters: FindVoters) -> None:
        pod = self._pod
        record = self._record = await asyncio.to_thread(self._read)
        # A claim cannot be replaced while its pod exists, so a restarted container does not need the API.
        if record is not None and record.pod != pod.uid:
            try:
                claim = await self._api.read_claim_uid(pod.claim)
            except NotAvailable as error:
                raise NotAvailable(
                    f"cannot check whether this volume was restored: {error.message}. If it was not, skip the check "
                    f"with `{pod.exec_command} rm {self._path}`"
                ) from None
            if claim != record.claim:
                await self._continue_restored(claim, await find_voters())
        try:
            await self.record()
        except (NotAvailable, StorageFull) as error:
            _log.warning("starting without recording the volume's claim: %s", error.message)

    async def _continue_restored(self, claim: str, voters: Collection[int]) -> None:
        pod = self._pod
        quorum: tuple[str, ...] = ()
        if pod.ordinal in voters:
            own = self._waiting = self._waiting or await asyncio.to_thread(self._describe_copy, claim)
            ordinals = [ordinal for ordinal in voters if ordinal != pod.ordinal]
            others = dict(zip(ordinals, await asyncio.gather(*map(self._ask_voter, ordinals)), strict=True))
            quorum = choose_quorum(pod, own, others) if others else (claim,)
        await asyncio.to_thread(self._convert, claim, quorum, pod.ordinal in voters)
        self.recovering = bool(quorum)
        outcome = "the cluster continues from the newest copies" if quorum else "it catches up from the other brokers"
        _log.warning("this volume was restored or has a new claim; %s", outcome)

    def _describe_copy(self, claim: str) -> VoterReport:
        was_member = offline.is_full_member(self._fs, self._raft)
        return VoterReport(claim=claim, log_end=offline.log_end(self._fs, self._raft) if was_member else None)

    def _convert(self, claim: str, quorum: tuple[str, ...], is_voter: bool) -> None:
        fs, pod = self._fs, self._pod
        was_running = mark_restored(fs, pod.data_dir)
        if not is_voter and was_running:
            # An observer's snapshot may be newer than those of all voters, whose metadata counts.
            set_metadata_aside(fs, pod)
        elif not quorum:
            offline.require_rejoin(fs, self._raft)
        self._write(claim, quorum)

    def _read(self) -> _Record | None:
        try:
            return msgspec.json.decode(self._fs.read_bytes(self._path), type=_Record)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError:
            return _Record("")  # matches no claim, so the volume counts as restored

    def _write(self, claim: str, quorum: tuple[str, ...]) -> None:
        record = _Record(claim, self._pod.uid, quorum)
        with translate_os_errors(f"writing {self._path}", self._pod.data_dir):
            write_durably(self._fs, self._path, msgspec.json.encode(record))
        self._record = record
