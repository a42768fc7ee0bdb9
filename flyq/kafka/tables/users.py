"""DescribeUserScramCredentials and AlterUserScramCredentials."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.kafka.codec import Int8, Int16, Int32, Message


class UserName(Message):
    name: str = ""


class DescribeCredentialsRequest(Message):
    users: Sequence[UserName] | None = None


class CredentialInfo(Message):
    mechanism: Int8 = 0
    iterations: Int32 = 0


class DescribedUser(Message):
    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = None
    credential_infos: Sequence[CredentialInfo] = ()


class DescribeCredentialsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    results: Sequence[DescribedUser] = ()


class Deletion(Message):
    name: str = ""
    mechanism: Int8 = 0


class Upsertion(Message):
    name: str = ""
    mechanism: Int8 = 0
    iterations: Int32 = 0
    salt: bytes = b""
    salted_password: bytes = b""


class AlterCredentialsRequest(Message):
    deletions: Sequence[Deletion] = ()
    upsertions: Sequence[Upsertion] = ()


class AlteredUser(Message):
    user: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class AlterCredentialsResponse(Message):
    throttle_time_ms: Int32 = 0
    results: Sequence[AlteredUser] = ()
