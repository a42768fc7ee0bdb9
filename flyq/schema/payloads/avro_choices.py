"""Finds the unions of an Avro schema in which a writer has a choice, and compares them with those of a model."""

from __future__ import annotations

from typing import Any

from flyq.schema.model_classes import has_name
from flyq.schema.model_unions import FieldUnion
from flyq.schema.payloads.avro_types import RECORDS, AvroTypes, all_names


class Choices:
    """The unions that have several branches besides null. It is false if there are none."""

    def __init__(self, types: AvroTypes) -> None:
        self._uses = list(types.uses())
        self._found: list[tuple[str, str, list[dict[str, Any]]]] = []
        for record, field, schema in self._uses:
            if len(branches := [types.resolve(each) for each in schema.get("branches", ()) if each != "null"]) > 1:
                self._found.append((record, field, branches))

    def __bool__(self) -> bool:
        return bool(self._found)

    def fields(self) -> set[str]:
        """Return the names of the fields that contain a choice, at any depth."""
        found = {(record, field) for record, field, _ in self._found}
        count = 0
        while count < (count := len(found)):
            holders = {record for record, _ in found}
            found.update((record, field) for record, field, schema in self._uses if schema.get("name") in holders)
        return {field for _, field in found}

    def are(self, unions: list[FieldUnion]) -> bool:
        """Whether the model has these unions in the same fields and no others, with one member for each branch."""
        unmatched = set(range(len(unions)))
        for _, field, branches in self._found:
            in_field = [number for number, union in enumerate(unions) if field in union.names]
            if not (same := [number for number in in_field if _is_same(unions[number].members, branches)]):
                return False
            unmatched.difference_update(same)
        return not unmatched


def _is_same(members: list[type | str], branches: list[dict[str, Any]]) -> bool:
    if "long" in members and "double" in members:  # an integer beyond a long would become a double
        return False
    numbers = ([number for number, branch in enumerate(branches) if _matches(member, branch)] for member in members)
    return sorted(numbers) == [[number] for number in range(len(branches))]


def _matches(member: type | str, branch: dict[str, Any]) -> bool:
    if isinstance(member, str):
        return branch["type"] == member and "logicalType" not in branch
    return branch["type"] in RECORDS and has_name(member, all_names(branch))
