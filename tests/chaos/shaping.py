"""Slow and lossy links, and delayed packets in the namespaces of a `Network`. Needs privileges."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import socket
import struct
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Sequence

from tests.support.network.netns import inside, ip

_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x1, 0x1000
_TUN = "delay0"
_TABLE = "200"
"""The routing table for delayed packets, and the priority of its rule."""


def _tc(namespace: str, *arguments: str) -> str:
    return subprocess.run(["tc", "-n", namespace, *arguments], capture_output=True, text=True, check=True).stdout


@contextlib.asynccontextmanager
async def limited(
    namespace: str, device: str, bytes_per_second: int, queue_ms: int = 400, burst_kib: int = 4
) -> AsyncIterator[Callable[[], bool]]:
    """Limit what `device` sends, and drop packets that would queue for over `queue_ms`.

    Yields a function that returns whether a packet has had to wait.
    """
    limits = "rate", f"{bytes_per_second}bps", "burst", f"{burst_kib}k", "latency", f"{queue_ms}ms"
    _tc(namespace, "qdisc", "add", "dev", device, "root", "tbf", *limits)
    try:
        yield lambda: bool(re.search(r"overlimits [1-9]", _tc(namespace, "-s", "qdisc", "show", "dev", device)))
    finally:
        _tc(namespace, "qdisc", "del", "dev", device, "root")


@contextlib.contextmanager
def lossy(namespace: str, share: float) -> Iterator[Callable[[], bool]]:
    """Drop `share` of the packets that arrive in the namespace. Yields a function that returns whether any was."""

    def iptables(*arguments: str) -> str:
        with inside(f"/run/netns/{namespace}"):
            return subprocess.run(["iptables", *arguments], capture_output=True, text=True, check=True).stdout

    rule = "INPUT", "-m", "statistic", "--mode", "random", "--probability", str(share), "-j", "DROP"
    iptables("-A", *rule)
    try:
        yield lambda: bool(re.search(r"^\s*[1-9]\d*\s+\d+ DROP", iptables("-nvxL", "INPUT"), re.MULTILINE))
    finally:
        iptables("-D", *rule)


class Delay:
    """Delays outgoing packets by `seconds`, and counts them in `packets`.

    Not every kernel has `tc netem`, so a routing rule diverts them to a TUN device, and a raw socket sends them on.
    """

    def __init__(self, seconds: float) -> None:
        self.packets = 0
        self._seconds = seconds

    @contextlib.contextmanager
    def applied(self, namespace: str, source: str, *selectors: Sequence[str]) -> Iterator[None]:
        """Delay the TCP packets of the host `source` that match an `ip rule` selector. Those in flight are lost."""
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as stack:
            with inside(f"/run/netns/{namespace}"):
                tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
                stack.callback(os.close, tun)  # This also removes the device and its route.
                fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", _TUN.encode(), _IFF_TUN | _IFF_NO_PI))
                raw = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW))
            raw.setblocking(False)
            loop.add_reader(tun, self._receive, tun, raw)
            stack.callback(loop.remove_reader, tun)
            ip("-n", namespace, "link", "set", _TUN, "up")
            ip("-n", namespace, "route", "add", "default", "dev", _TUN, "src", source, "table", _TABLE)
            for selector in selectors:
                ip("-n", namespace, "rule", "add", "pref", _TABLE, "ipproto", "6", *selector, "lookup", _TABLE)
                stack.callback(ip, "-n", namespace, "rule", "del", "pref", _TABLE)
            yield

    def _receive(self, tun: int, raw: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            while packet := os.read(tun, 1 << 16):
                if packet[0] >> 4 == 4:  # A new device also sends IPv6 solicitations.
                    asyncio.get_running_loop().call_later(self._seconds, self._send, raw, packet)

    def _send(self, raw: socket.socket, packet: bytes) -> None:
        with contextlib.suppress(OSError):
            raw.sendto(packet, (socket.inet_ntoa(packet[16:20]), 0))
            self.packets += 1
