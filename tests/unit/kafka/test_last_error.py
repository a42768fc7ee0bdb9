"""An error in any place of any Kafka response becomes the client's last error."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flyq.kafka.apis import APIS
from flyq.kafka.codec import Message, fields
from flyq.kafka.errors import Code
from flyq.kafka.last_error import record_first_error


def with_one_error(kind, version):
    for field in fields(kind, version):
        is_array = isinstance(field.kind, list)
        inner = field.kind[0] if is_array else field.kind
        if "error" in field.name and inner == "h" and field.name != "topic_config_error_code":
            yield kind(**{field.name: Code.PRODUCER_FENCED})
        elif isinstance(inner, type) and issubclass(inner, Message):
            for item in with_one_error(inner, version):
                yield kind(**{field.name: [inner(), item] if is_array else item})


def recorded(response, version):
    errors = []
    peer = SimpleNamespace(activity=SimpleNamespace(failed=lambda _operation, name, _topic: errors.append(name)))
    call = SimpleNamespace(version=version, peer=peer, broker=SimpleNamespace(id_of_uuid=lambda _: None))
    record_first_error(call, "operation", response)
    return errors


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_every_error_field_is_found(api):
    for version in api.versions:
        responses = list(with_one_error(api.response, version))
        assert responses and not recorded(api.response(), version)
        for response in responses:
            assert recorded(response, version) == ["PRODUCER_FENCED"], response
