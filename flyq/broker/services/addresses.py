"""The broker addresses that a client is given: those of the listener through which it connected."""

from __future__ import annotations

from typing import Any

from msgspec.structs import astuple

from flyq.metadata.image.image import Endpoint, MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.listeners import CLIENT, endpoint_name
from flyq.model.messages.core import Message, Result


def client_endpoint(image: MetadataImage, broker_id: int, listener: str) -> Endpoint | None:
    """Return a broker's address for native clients of a listener, or None if the broker lacks that listener."""
    broker = image.brokers.get(broker_id)
    return None if broker is None else broker.endpoints.get(endpoint_name(CLIENT, listener))


def readdress(image: MetadataImage, listener: str, response: Message | FlyqError) -> None:
    """Change the leader hints in a response to the addresses of `listener`, or remove the address if there is none.

    Hints are created with the default listener's address. They are changed on the broker that the client is connected
    to, because a broker that executes a forwarded request does not know the client's listener.
    """
    results: list[Any] = [response]
    for field in astuple(response) if isinstance(response, Message) else ():
        if type(field) is list and field and isinstance(field[0], Result):
            results += field
    for result in results:
        details = getattr(result, "details", None)
        if type(details) is dict and "host" in details and "leader" in details:
            endpoint = client_endpoint(image, details["leader"], listener)
            changed = {key: value for key, value in details.items() if key not in ("host", "port")}
            result.details = changed if endpoint is None else {**changed, "host": endpoint.host, "port": endpoint.port}
