"""Mutants of the rules for impaired brokers and quiet clusters (see `mutants`)."""

from __future__ import annotations

import inspect
import textwrap
from typing import Any

from flyq.metadata.controller import decision, isr_change
from flyq.replica.core import push
from flyq.replica.core.push import Pusher
from flyq.replica.liveness.disk_state import DiskReporter
from flyq.replica.liveness.sessions import Sessions
from tests.sim.mutant_runner import Patches
from tests.sim.replication.mutant_registry import mutant


def _rewritten(module: Any, function: Any, old: str, new: str) -> Any:
    """Return `function` with one piece of its source replaced."""
    source, defined = textwrap.dedent(inspect.getsource(function)), {}
    assert source.count(old) == 1, f"the mutant no longer applies to {function.__qualname__}"
    exec(source.replace(old, new), vars(module), defined)
    return defined[function.__name__]


@mutant
def i19_an_emptied_log_is_read_again() -> Patches:
    """I19, F6: a follower behind an emptied log is never reset, because the leader looks for records to push."""
    old = "while max(progress.next, log.log_start_offset) <"
    yield Pusher, "push_to_follower", _rewritten(push, Pusher.push_to_follower, old, "while progress.next <")


@mutant
def i19_followers_are_polled() -> Patches:
    """I19, L3: a leader keeps pushing to followers that have everything."""
    yield Pusher, "is_fully_acknowledged", lambda self, progress: False


@mutant
def i20_impaired_leaders_stay() -> Patches:
    """I20, M12: a broker with a full disk keeps leading."""
    apply = decision.apply_isr_change
    yield decision, "apply_isr_change", lambda *args, impaired, **more: apply(*args, **more)


@mutant
def i20_dead_brokers_are_not_fenced() -> Patches:
    """I20, B5: the partitions of a dead broker wait for its return."""
    yield Sessions, "tick", lambda self, image, now, spared=(): []


@mutant
def m12_successors_need_not_be_in_sync() -> Patches:
    """M12: an impaired leader is replaced by any unimpaired replica."""
    old, new = "successor := _first_unfenced(order, isr, fenced)", "successor := _first_unfenced(order, order, fenced)"
    yield isr_change, "_elect", _rewritten(isr_change, isr_change._elect, old, new)


@mutant
def b6_recovery_is_not_reported() -> Patches:
    """B6: a broker stays impaired after its disk has recovered."""
    report = DiskReporter.report

    def only_faults(self: DiskReporter, *args: Any, full: bool, stalled: bool) -> Any:
        return report(self, *args, full=full, stalled=stalled) if full or stalled else None

    yield DiskReporter, "report", only_faults
