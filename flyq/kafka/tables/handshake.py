"""ApiVersions, SaslHandshake and SaslAuthenticate. `V(n)` marks a field that exists from version n."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int16, Int32, Int64, Message, V


class ApiVersionsRequest(Message):
    client_software_name: Annotated[str, V(3)] = ""
    client_software_version: Annotated[str, V(3)] = ""


class ApiVersion(Message):
    api_key: Int16 = 0
    min_version: Int16 = 0
    max_version: Int16 = 0


class SupportedFeature(Message):
    name: str = ""
    min_version: Int16 = 0
    max_version: Int16 = 0


class FinalizedFeature(Message):
    name: str = ""
    max_version_level: Int16 = 0
    min_version_level: Int16 = 0


class ApiVersionsResponse(Message):
    error_code: Int16 = 0
    api_keys: Sequence[ApiVersion] = ()
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    supported_features: Annotated[Sequence[SupportedFeature], V(3, tag=0)] = ()
    finalized_features_epoch: Annotated[Int64, V(3, tag=1)] = -1
    finalized_features: Annotated[Sequence[FinalizedFeature], V(3, tag=2)] = ()


class SaslHandshakeRequest(Message):
    mechanism: str = ""


class SaslHandshakeResponse(Message):
    error_code: Int16 = 0
    mechanisms: Sequence[str] = ()


class SaslAuthenticateRequest(Message):
    auth_bytes: bytes = b""


class SaslAuthenticateResponse(Message):
    error_code: Int16 = 0
    error_message: str | None = None
    auth_bytes: bytes = b""
    session_lifetime_ms: Annotated[Int64, V(1)] = 0
