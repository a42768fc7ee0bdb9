"""Resolves what a pod reads from the API: its environment variables and the files of its volumes."""

from __future__ import annotations

import base64
import functools
import re

import msgspec

from tests.support.kubernetes.api import Api, Object
from tests.support.kubernetes.control_plane import API_PORT, GATEWAY
from tests.support.kubernetes.pod_spec import Container, Files, PodSpec, Projection, Reference, ValueSource


class MissingError(Exception):
    """A Secret, ConfigMap or key does not exist yet. The pod waits for it."""


def expand(text: str, variables: dict[str, str]) -> str:
    """Replace $(NAME) as Kubernetes does: $$ is a dollar sign, and an undefined name stays as it is."""
    return re.sub(r"\$\$|\$\(([^)]*)\)", lambda m: "$" if m[1] is None else variables.get(m[1], m[0]), text)


class PodInputs:
    """A pod's identity and specification, and the objects that it refers to."""

    def __init__(self, api: Api, pod: Object, address: str) -> None:
        self.api, self.address = api, address
        self.name, self.namespace, self.uid = (pod["metadata"][key] for key in ("name", "namespace", "uid"))
        self.spec = msgspec.convert(pod["spec"], PodSpec)
        self._pod = pod | {"status": {"podIP": address, "hostIP": GATEWAY}}
        self._token = b""

    def field(self, path: str) -> str:
        if match := re.fullmatch(r"metadata\.(labels|annotations)\['(.*)'\]", path):
            return self._pod["metadata"].get(match[1], {}).get(match[2], "")
        value = functools.reduce(dict.__getitem__, path.split("."), self._pod)
        assert isinstance(value, str), f"the field {path} is not implemented"
        return value

    def _data(self, kind: str, name: str, optional: bool, keys: list[str]) -> dict[str, bytes]:
        found = self.api.get(f"namespaces/{self.namespace}/{kind}/{name}")
        decode = base64.b64decode if kind == "secrets" else str.encode
        data = {key: decode(value) for key, value in (found or {}).get("data", {}).items()}
        if not optional and (found is None or set(keys) - set(data)):
            raise MissingError(f"{kind}/{name} {' '.join(keys)}")
        return data

    def _values(self, secret: Reference | None, config_map: Reference | None) -> dict[str, str]:
        source = secret or config_map
        keys = [source.key] if source.key else []
        data = self._data("secrets" if secret else "configmaps", source.name, source.optional, keys)
        return {key: value.decode() for key, value in data.items()}

    def _value(self, source: ValueSource) -> str | None:
        if source.field_ref:
            return self.field(source.field_ref.field_path)
        references = source.secret_key_ref, source.config_map_key_ref
        return self._values(*references).get((references[0] or references[1]).key)

    def environment(self, container: Container) -> dict[str, str]:
        variables = {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": str(API_PORT)}
        for source in container.env_from:
            variables |= self._values(source.secret_ref, source.config_map_ref)
        for variable in container.env:
            value = self._value(variable.value_from) if variable.value_from else expand(variable.value, variables)
            if value is not None:
                variables[variable.name] = value
        return variables

    def files(self, source: Projection, mode: int) -> dict[str, tuple[bytes, int]]:
        """Return the content and mode of each file, by path."""
        if token := source.service_account_token:
            self._token = self._token or self._request_token(token.expiration_seconds)
            return {token.path: (self._token, 0o600)}
        if source.downward_api:
            items = source.downward_api.items
            return {item.path: (self.field(item.field_ref.field_path).encode(), item.mode or mode) for item in items}
        files: Files = source.secret or source.config_map
        kind, keys = "secrets" if source.secret else "configmaps", [item.key for item in files.items]
        data = self._data(kind, files.name or files.secret_name, files.optional, keys)
        if not files.items:
            return {key: (value, mode) for key, value in data.items()}
        return {item.path: (data[item.key], item.mode or mode) for item in files.items if item.key in data}

    def _request_token(self, seconds: int) -> bytes:
        path = f"namespaces/{self.namespace}/serviceaccounts/{self.spec.service_account_name}/token"
        bound = {"apiVersion": "v1", "kind": "Pod", "name": self.name, "uid": self.uid}
        issued = self.api.call("POST", path, {"spec": {"expirationSeconds": seconds, "boundObjectRef": bound}})
        if issued is None:
            raise MissingError(path)
        return issued["status"]["token"].encode()
