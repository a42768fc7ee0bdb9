"""Determines the rack of a pod's broker, which is normally the zone of its node."""

from __future__ import annotations

import asyncio
import logging

from flyq.app.kubernetes.api import Api
from flyq.app.kubernetes.pod import Pod, with_ordinal
from flyq.app.kubernetes.volume import read_rack, write_rack
from flyq.host.filesystem import FileSystem
from flyq.model.errors import NotAvailable, StorageFull

_log = logging.getLogger("flyq.broker")


async def find_rack(api: Api, fs: FileSystem, pod: Pod) -> str:
    """Return the configured rack, else the node's label if the release names one, else the pod's zone, or "".

    Raises:
        NotAvailable: The node cannot be read, and the volume has no rack from an earlier start.
    """
    if (configured := pod.release.config.get("broker", {}).get("rack")) is not None:
        return with_ordinal(str(configured), pod.ordinal)
    if not (label := pod.release.rack_label):
        return pod.zone
    previous = await asyncio.to_thread(read_rack, fs, pod)
    try:
        rack = (await api.read_node_labels(pod.node)).get(label, "")
    except NotAvailable as error:
        if previous is None:
            raise
        _log.warning("using the rack %r of the previous start: %s", previous, error.message)
        return previous
    if not rack:
        _log.warning("node %s has no label %s, so this broker has no rack", pod.node, label)
    if rack != previous:
        try:
            await asyncio.to_thread(write_rack, fs, pod, rack)
        except StorageFull as error:  # the broker must start in order to free space
            _log.warning("the rack was not saved: %s", error.message)
    return rack
