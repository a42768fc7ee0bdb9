"""Requests to a broker's schema registry."""

from __future__ import annotations

import io
import json
from typing import Any

import aiohttp


def record(*fields: str, name: str = "Order", optional: tuple[str, ...] = ()) -> dict[str, Any]:
    """The body that submits an Avro record of integers."""
    listed = [{"name": field, "type": "int"} for field in fields]
    listed += [{"name": field, "type": "int", "default": 0} for field in optional]
    return {"schema": json.dumps({"type": "record", "name": name, "fields": listed}, separators=(",", ":"))}


def referring(subject: str, name: str = "Order", version: int = 1) -> dict[str, Any]:
    """The body that submits a record with a field of the type `name`, which `subject` defines."""
    schema = {"type": "record", "name": "Outer", "fields": [{"name": "inner", "type": name}]}
    references = [{"name": name, "subject": subject, "version": version}]
    return {"schema": json.dumps(schema, separators=(",", ":")), "references": references}


def framed(schema_id: int) -> bytes:
    """A value in Confluent's wire format."""
    return b"\0" + schema_id.to_bytes(4) + b"\2"


class Registry:
    """`options` are those of aiohttp's requests."""

    def __init__(self, address: str, scheme: str = "http", **options: Any) -> None:
        self.url, self._options = f"{scheme}://{address}/registry", options

    async def call(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        async with aiohttp.request(
            method, self.url + path, data=data and io.BytesIO(data), **self._options
        ) as response:
            return response.status, await response.json(content_type="application/vnd.schemaregistry.v1+json")

    async def ok(self, method: str, path: str, body: Any = None) -> Any:
        status, answer = await self.call(method, path, body)
        assert status == 200, answer
        return answer

    async def get(self, path: str) -> Any:
        return await self.ok("GET", path)

    async def error(self, method: str, path: str, body: Any = None, text: str = "") -> int:
        """Return the number of the request's error, whose message must contain `text`."""
        status, answer = await self.call(method, path, body)
        assert status != 200 and str(answer["error_code"]).startswith(str(status)), answer
        assert text in answer["message"]
        return answer["error_code"]

    async def register(self, subject: str, body: dict[str, Any]) -> int:
        return (await self.ok("POST", f"/subjects/{subject}/versions", body))["id"]

    async def schema(self, schema_id: int) -> str:
        return (await self.get(f"/schemas/ids/{schema_id}"))["schema"]

    async def set_owner(self, owner: str) -> None:
        assert await self.ok("PUT", "/owner", {"owner": owner}) == await self.get("/owner") == {"owner": owner}

    async def delete_permanently(self, subject: str) -> None:
        await self.ok("DELETE", f"/subjects/{subject}")
        await self.ok("DELETE", f"/subjects/{subject}?permanent=true")


def generated_class(text: str, name: str) -> Any:
    """The class that protoc would generate for a message of a `.proto` file."""
    from google.protobuf import message_factory

    from flyq.schema.definition import Definition, SchemaType
    from flyq.schema.formats.parsing import parse

    pool = parse(Definition(SchemaType.PROTOBUF, text)).file.pool
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(name))
