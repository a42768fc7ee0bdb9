"""Cluster DNS, answered from the real EndpointSlices.

There is no kube-proxy: the name of a Service with a cluster address resolves to its ready pods, like a headless one.
"""

from __future__ import annotations

import socket
import struct
import threading

from tests.support.kubernetes.api import Object
from tests.support.kubernetes.control_plane import GATEWAY

DOMAIN = "cluster.local"
_HEADER = struct.Struct(">HHHHHH")
_RESPONSE, _NO_SUCH_NAME = 0x8580, 3
_TYPE_A = b"\0\1"
_RECORD = struct.pack(">HHHIH", 0xC00C, 1, 1, 5, 4)
"""An address record up to its value: the question's name, type A, class IN, a lifetime of 5 s and a length of 4."""


def resolver_configuration(namespace: str) -> str:
    """Return the /etc/resolv.conf of a pod."""
    return f"search {namespace}.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\nnameserver {GATEWAY}\noptions ndots:5\n"


class ClusterDns:
    def __init__(self) -> None:
        self._addresses: dict[str, list[str]] = {}

    def update(self, slices: list[Object]) -> None:
        addresses: dict[str, list[str]] = {}
        for item in slices:
            metadata = item["metadata"]
            service = f"{metadata['labels']['kubernetes.io/service-name']}.{metadata['namespace']}.svc.{DOMAIN}"
            for endpoint in item.get("endpoints") or ():
                if endpoint["conditions"].get("ready", True):
                    addresses.setdefault(service, []).extend(endpoint["addresses"])
                    if "hostname" in endpoint:
                        addresses[f"{endpoint['hostname']}.{service}"] = endpoint["addresses"]
        self._addresses = addresses

    def serve(self, closing: threading.Event) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((GATEWAY, 53))
            server.settimeout(0.5)
            while not closing.is_set():
                try:
                    query, client = server.recvfrom(512)
                except TimeoutError:
                    continue
                server.sendto(self._answer(query), client)

    def _answer(self, query: bytes) -> bytes:
        labels, end = [], _HEADER.size
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        known = self._addresses.get(".".join(labels), [])
        found = known if query[end + 1 : end + 3] == _TYPE_A else []
        flags = _RESPONSE if known else _RESPONSE | _NO_SUCH_NAME
        header = _HEADER.pack(int.from_bytes(query[:2]), flags, 1, len(found), 0, 0)
        return header + query[_HEADER.size : end + 5] + b"".join(_RECORD + socket.inet_aton(a) for a in found)
