"""A small client of the Kubernetes API."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx

Object = dict[str, Any]
REQUEST_SECONDS = 120


class Api:
    """A thread-safe client. Paths start with /api/v1 unless they start with a slash."""

    def __init__(self, url: str, authority: Path, token: str) -> None:
        self.authority = authority
        self.closing = threading.Event()
        """Set before the server is stopped, so that threads end instead of reporting errors."""
        self._http = httpx.Client(
            base_url=url,
            verify=ssl.create_default_context(cafile=authority),
            headers={"Authorization": f"Bearer {token}"},
            timeout=REQUEST_SECONDS,
            trust_env=False,
        )

    def close(self) -> None:
        self._http.close()

    def is_ready(self) -> bool:
        try:
            return self._http.get("/readyz").is_success
        except httpx.TransportError:
            return False

    def call(self, method: str, path: str, body: Object | None = None) -> Object | None:
        """Send a request. Return None if the object is missing or has another uid, and raise for other errors."""
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        response = self._http.request(method, _absolute(path), json=body, headers={"Content-Type": kind})
        if response.status_code == 404 or (response.status_code in (409, 422) and "uid" in response.text.lower()):
            return None
        assert response.is_success, f"{method} {path}: {response.text}"
        return response.json()

    def get(self, path: str) -> Object | None:
        return self.call("GET", path)

    def create(self, path: str, name: str, **fields: object) -> None:
        assert self.call("POST", path, {"metadata": {"name": name}} | fields), f"{path} does not exist"

    def watch(self, path: str, changed: Callable[[list[Object]], None]) -> None:
        """Call `changed` with all objects of a kind, now and after each change, until `closing` is set."""
        while not self.closing.is_set():
            listed = self.get(path)
            objects = {item["metadata"]["uid"]: item for item in listed["items"]}
            changed([*objects.values()])
            query = {"watch": "true", "resourceVersion": listed["metadata"]["resourceVersion"]}
            with self._http.stream("GET", _absolute(path), params=query, timeout=None) as response:
                for event in map(json.loads, response.iter_lines()):
                    if event.get("type") not in ("ADDED", "MODIFIED", "DELETED"):
                        break  # The version has expired.
                    uid = event["object"]["metadata"]["uid"]
                    objects[uid] = event["object"]
                    if event["type"] == "DELETED":
                        del objects[uid]
                    changed([*objects.values()])


def _absolute(path: str) -> str:
    return path if path.startswith("/") else f"/api/v1/{path}"
