"""The Kubernetes API requests that a pod makes, with its service account.

Each request names its object, so the chart's Role can be limited to this release's objects.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from typing import NamedTuple, Protocol, TypeVar

import aiohttp
import msgspec

from flyq.app.kubernetes.pod import Release
from flyq.app.peers import read_tls_files
from flyq.host.filesystem import FileSystem
from flyq.model.errors import ConfigError, NotAvailable
from flyq.security.tls.port_tls import client_tls

T = TypeVar("T")

_TIMEOUT = aiohttp.ClientTimeout(total=10)
_NOT_FOUND, _CONFLICT = 404, 409
VOTERS_ANNOTATION = "flyq/wanted-voters"
PENDING_REVISION = "pending"
"""Stands for a revision that the StatefulSet's status does not show yet. No pod has it."""


class Secret(NamedTuple):
    """A Secret's data, and the resource version at which it was read."""

    data: Mapping[str, bytes]
    version: str = ""


class Rollout(NamedTuple):
    """The pods, revision and voters that the StatefulSet wants. `voters` is 0 for the founding number."""

    replicas: int
    revision: str
    voters: int = 0


class Api(Protocol):
    """Every method raises `NotAvailable` if it fails. A write that fails may have taken effect."""

    async def read_secret(self, name: str) -> Secret | None: ...

    async def create_secret(self, name: str, data: Mapping[str, bytes]) -> None:
        """Create a Secret. Existing keys never change: if one has another value, nothing is written."""

    async def add_to_secret(self, name: str, version: str, data: Mapping[str, bytes]) -> None:
        """Add keys, unless the Secret has changed since `version`."""

    async def read_rollout(self) -> Rollout | None:
        """Return None if the StatefulSet does not exist."""

    async def read_node_labels(self, name: str) -> Mapping[str, str]: ...

    async def read_claim_uid(self, name: str) -> str: ...


class _Metadata(msgspec.Struct, rename="camel"):
    resource_version: str = ""
    uid: str = ""
    generation: int = 0
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class _Object(msgspec.Struct):
    metadata: _Metadata


class _Secret(msgspec.Struct):
    metadata: _Metadata
    data: dict[str, bytes] = {}


class _ErrorBody(msgspec.Struct):
    message: str


class _Spec(msgspec.Struct):
    replicas: int


class _Status(msgspec.Struct, rename="camel"):
    update_revision: str = ""
    observed_generation: int = 0


class _StatefulSet(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec
    status: _Status = msgspec.field(default_factory=_Status)


def api_server_url(env: Mapping[str, str]) -> str:
    """Return the API server's URL from a pod's environment. Raises `ConfigError`."""
    host, port = env.get("KUBERNETES_SERVICE_HOST"), env.get("KUBERNETES_SERVICE_PORT")
    if not host or not port:
        raise ConfigError("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT must be set, as they are in a pod")
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


class HttpApi:
    """The API server that Kubernetes names in the pod's environment. The constructor raises `ConfigError`."""

    def __init__(self, release: Release, env: Mapping[str, str], fs: FileSystem) -> None:
        self._url = api_server_url(env)
        self._secrets = f"/api/v1/namespaces/{release.namespace}/secrets"
        self._release = release
        self._fs = fs

    async def read_secret(self, name: str) -> Secret | None:
        found = await self._get(f"{self._secrets}/{name}", _Secret)
        return None if found is None else Secret(found.data, found.metadata.resource_version)

    async def create_secret(self, name: str, data: Mapping[str, bytes]) -> None:
        # Unlike a POST, a server-side apply can be authorized by name. It conflicts if it would change a field that
        # another field manager has set, and no two requests have the same manager.
        labels = {"app.kubernetes.io/name": "flyq", "flyq/cluster": self._release.name}
        body = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": labels}, "data": data}
        path = f"{self._secrets}/{name}?fieldManager=flyq-{secrets.token_hex(8)}"
        await self._request("PATCH", path, _CONFLICT, body, "application/apply-patch+yaml")

    async def add_to_secret(self, name: str, version: str, data: Mapping[str, bytes]) -> None:
        body = {"metadata": {"resourceVersion": version}, "data": data}
        await self._request("PATCH", f"{self._secrets}/{name}", _CONFLICT, body, "application/merge-patch+json")

    async def read_rollout(self) -> Rollout | None:
        release = self._release
        found = await self._get(
            f"/apis/apps/v1/namespaces/{release.namespace}/statefulsets/{release.name}", _StatefulSet
        )
        if found is None:
            return None
        # The controller deletes an update's first pod before it writes the new revision to the status.
        is_current = found.status.observed_generation >= found.metadata.generation
        voters = found.metadata.annotations.get(VOTERS_ANNOTATION, "0")
        if voters not in ("0", "1", "3", "5"):
            raise NotAvailable(f"the StatefulSet's annotation {VOTERS_ANNOTATION} must be 1, 3 or 5")
        revision = found.status.update_revision if is_current else PENDING_REVISION
        return Rollout(found.spec.replicas, revision, int(voters))

    async def read_node_labels(self, name: str) -> Mapping[str, str]:
        found = await self._get(f"/api/v1/nodes/{name}", _Object)
        if found is None:
            raise NotAvailable(f"the Kubernetes API does not know the node {name}")
        return found.metadata.labels

    async def read_claim_uid(self, name: str) -> str:
        found = await self._get(f"/api/v1/namespaces/{self._release.namespace}/persistentvolumeclaims/{name}", _Object)
        if found is None or not found.metadata.uid:
            raise NotAvailable(f"the Kubernetes API does not know the claim {name}")
        return found.metadata.uid

    async def _get(self, path: str, kind: type[T]) -> T | None:
        content = await self._request("GET", path, _NOT_FOUND)
        try:
            return None if content is None else msgspec.json.decode(content, type=kind)
        except msgspec.DecodeError as error:
            raise NotAvailable(f"the Kubernetes API sent an invalid response for {path}: {error}") from None

    async def _request(
        self, method: str, path: str, tolerated: int, body: object = None, content_type: str = "application/json"
    ) -> bytes | None:
        """Return the response's content, or None for the `tolerated` status."""
        account = self._release.account_directory
        try:
            # Kubernetes rotates these files, so they are read for every request.
            (token,) = await asyncio.to_thread(read_tls_files, self._fs, [f"{account}/token"])
            tls = await asyncio.to_thread(client_tls, f"{account}/ca.crt")
            headers = {"Authorization": f"Bearer {token.decode().strip()}", "Content-Type": content_type}
            data = None if body is None else msgspec.json.encode(body)
            async with aiohttp.ClientSession(timeout=_TIMEOUT, headers=headers) as session:
                response = await session.request(method, self._url + path, data=data, ssl=tls, allow_redirects=False)
                content = await response.read()
        except (aiohttp.ClientError, OSError, ConfigError) as error:
            raise NotAvailable(f"cannot reach the Kubernetes API: {str(error) or 'timed out'}") from None
        if response.status == tolerated:
            return None
        if response.status not in (200, 201):
            try:
                reason = msgspec.json.decode(content, type=_ErrorBody).message[:500]
            except msgspec.DecodeError:
                reason = content[:500].decode(errors="replace")
            raise NotAvailable(f"the Kubernetes API refused {method} {path} with status {response.status}: {reason}")
        return content
