"""Warns of validators whose files are missing. They are not refused, because a file may be deployed later."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.host.filesystem import FileSystem
from flyq.model.nearest import misspelled
from flyq.security.validation.validators import FILE_RULE_EXTENSIONS


def file_rules(validators: str) -> list[str]:
    """Return the rules of a `validators` setting that name a file."""
    return [rule for rule in dict.fromkeys(validators.split(",")) if rule.partition(":")[0] in FILE_RULE_EXTENSIONS]


def missing_files(fs: FileSystem, directory: str, rules: Sequence[str], broker_id: int) -> list[str]:
    """Return a warning for each of `rules` whose file is not in `directory`, which is "" if not set. Blocks."""
    files: list[str] = []
    cause = "" if directory else ", because validation.folder is not set"
    try:
        files = list(fs.list_dir(directory)) if directory else []
    except OSError as error:
        cause = f", because validation.folder cannot be read ({error.strerror})"
    warnings = []
    for rule in rules:
        kind, _, name = rule.partition(":")
        extension = FILE_RULE_EXTENSIONS[kind]
        if name + extension not in files:
            similar = misspelled(name, [file.removesuffix(extension) for file in files if file.endswith(extension)])
            warnings.append(
                f"validator {rule}: broker {broker_id} has no file {name}{extension}{cause}; every write is refused "
                "until the brokers have that file" + (f"; did you mean {kind}:{similar}?" if similar else "")
            )
    return warnings
