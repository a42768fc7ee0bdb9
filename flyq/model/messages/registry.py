"""Messages of the schema registry. Their payloads are the JSON bodies of its REST API."""

from __future__ import annotations

from enum import StrEnum

from flyq.model.messages.core import Message, Number, Text

LATEST = -1
"""The version number that stands for a subject's highest one."""


class Query(StrEnum):
    """What a `DescribeSchemasRequest` asks for."""

    SCHEMA = "schema"
    SCHEMAS = "schemas"
    USES = "uses"
    IDS = "ids"
    SUBJECTS = "subjects"
    SUMMARIES = "summaries"
    VERSIONS = "versions"
    VERSION = "version"
    REFERRERS = "referrers"
    LOOKUP = "lookup"
    COMPATIBILITY = "compatibility"
    CONFIG = "config"
    MODE = "mode"
    OWNER = "owner"


class DescribeSchemasRequest(Message):
    """Reads the registry. The payload of `LOOKUP` and `COMPATIBILITY` is a schema.

    Attributes:
        deleted: Include soft-deleted versions.
        deleted_only: Leave out the others.
        latest_only: List only the highest version of each subject.
        serialized: Return Protobuf as a file descriptor in base64.
        inherited: For a subject without its own setting, return the registry's.
        exact: Look up only a version that a registration would return.
        may_lag: During an outage, answer from the broker's copy, if it has one.
        top_level: Look up for a writer of no nested Protobuf message, to which their numbering makes no difference.
    """

    query: Query = Query.SUBJECTS
    subject: Text | None = None
    version: int | None = None
    schema_id: int = 0
    guid: Text = ""
    prefix: Text = ""
    deleted: bool = False
    deleted_only: bool = False
    latest_only: bool = False
    serialized: bool = False
    inherited: bool = False
    offset: Number = 0
    limit: Number | None = None
    exact: bool = False
    may_lag: bool = False
    top_level: bool = False


class RegisterSchemaRequest(Message):
    """Adds the schema in the payload to a subject, unless the subject has it."""

    subject: Text


class Alteration(StrEnum):
    """What an `AlterSchemasRequest` does."""

    DELETE = "delete"
    SET_CONFIG = "set config"
    DELETE_CONFIG = "delete config"
    SET_MODE = "set mode"
    DELETE_MODE = "delete mode"
    SET_OWNER = "set owner"
    RESTORE = "restore a schema"


class AlterSchemasRequest(Message):
    """Deletes a subject or a version, or changes a setting to the JSON in `setting`.

    Without `subject`, the setting is the whole registry's. `force` allows the mode `IMPORT` although there are schemas.
    The payload of `RESTORE` is a schema from a backup, with its id.
    """

    alteration: Alteration
    subject: Text | None = None
    version: int | None = None
    permanent: bool = False
    force: bool = False
    setting: Text = ""


class SchemasResponse(Message):
    """The payload is the answer."""
