"""Give FlyQ's form of a command line that was written for Kafka's tools. It is only shown, and never run."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from itertools import pairwise

import click

from flyq.cli.common.options import is_setting
from flyq.cli.kafka_options import NOTES, OPTIONS, REDIRECTS, TOOLS, Rule


def kafka_advice(root: click.Group, arguments: Sequence[str]) -> str | None:
    """Return advice for arguments that FlyQ has refused, or None if nothing in them is Kafka's."""
    path, rest = _find_path(root, arguments)
    if (command := _command(root, path)) is None or not path:
        return None
    moved = list(arguments[: len(path)]) != path
    if isinstance(command, click.Group):
        notes = [rule.note for name, rule in _rules(path).items() if name in rest and rule.note]
        notes += [NOTES[name] for name in NOTES if name == " ".join(path)]
        return _advice([*path, "--help"], notes) if moved or notes else None
    options = list(_translate(command, path, rest))
    if not moved and all(rule is None for _, rule, _ in options):
        return None
    if reason := _untranslatable(path, rest):
        return _advice([*path, "--help"], [reason])
    options.sort(key=lambda option: option[0] != "--group" or option[1] is None)  # GROUP is the first argument
    words = [word for _, _, replacement in options for word in replacement or ()]
    if path[-1] == "describe" and moved and not _has_argument(command, words) and "--cluster" not in words:
        words += ["-r", ".*"]  # Kafka's default
    left_out = {name: rule for name, rule, replacement in options if replacement is None}
    notes = [rule.note for _, rule, replacement in options if rule and rule.note and replacement is not None]
    notes += [
        f"{name} is left out" + (f": {rule.note}" if rule and rule.note else "") for name, rule in left_out.items()
    ]
    # Kafka only previews a reset without --execute. An option that is left out may have limited the change.
    is_preview = "--reset-offsets" in arguments and "--execute" not in arguments
    if (is_preview or left_out) and "--dry-run" in _own_options(command) and "--dry-run" not in words:
        words.append("--dry-run")
    return _advice([*path, *words], notes)


def _advice(words: Sequence[str], notes: Sequence[str]) -> str:
    return "; ".join([f"FlyQ's form is `flyq {shlex.join(words)}`", *dict.fromkeys(notes)])


def _untranslatable(path: Sequence[str], arguments: Sequence[str]) -> str | None:
    """Say why the translated options would together select something else than they do in Kafka."""
    words = [part for word in arguments for part in (word.split("=", 1) if word.startswith("--") else [word])]
    topics = [value for name, value in pairwise(words) if name == "--topic"]
    if path[-1] == "reset-offsets":
        if words.count("--group") > 1 or "--all-groups" in words:
            return "it takes one GROUP, or a pattern with -r"
        # Kafka refuses this line, so the user may have forgotten the topic.
        if {"--group", "--execute"} <= set(words) and not {"--topic", "--all-topics", "--from-file"} & set(words):
            return "without a TOPIC, it resets all of the group's topics"
    if path[-1] == "delete-offsets" and words.count("--group") > 1:
        return "it takes one GROUP"
    if path[-1] in ("reset-offsets", "delete-offsets") and len(topics) > 1 and any(":" in topic for topic in topics):
        return "-p applies to every TOPIC, so name one topic at a time"
    if path[1:2] == ["configs"] and ("--broker" in words or {"brokers", "--entity-name"} <= set(words)):
        return "a single broker's settings are in its configuration file; --cluster selects the topic defaults"
    return None


def _command(root: click.Group, path: Sequence[str]) -> click.Command | None:
    command: click.Command | None = root
    for name in path:
        command = command.get_command(click.Context(command), name) if isinstance(command, click.Group) else None
    return command


def _find_path(root: click.Group, arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the names of FlyQ's command, and the remaining arguments."""
    path: list[str] = []
    rest = list(arguments)
    while rest and isinstance(_command(root, path), click.Group):
        name = rest[0].removeprefix("kafka-").removesuffix(".sh")
        candidates = [[*path, name]]
        if path in ([], ["admin"]):
            candidates.append(TOOLS.get(name, f"admin {name}").split())
        if (found := next((names for names in candidates if _command(root, names)), None)) is None:
            break
        path, rest = found, rest[1:]
    # Kafka's tools take their action as an option, such as --list.
    action = next((word for word in rest if word.startswith("--") and _command(root, [*path, word[2:]])), None)
    if action is not None and len(path) > 1:
        rest.remove(action)
        path.append(action[2:])
    typed = {*(word.replace("=", " ", 1) for word in rest), *map(" ".join, pairwise(rest))}
    for option, target in REDIRECTS.get(" ".join(path[:2]), {}).items():
        if option in typed:
            # `admin quotas` gets no subcommand, and so no translation: its names and limits differ from Kafka's.
            return (target.split() + path[2:] if target == "admin groups" else target.split()), rest
    return path, rest


def _own_options(command: click.Command) -> dict[str, bool]:
    """Map each of the command's options to whether it takes a value."""
    options = (parameter for parameter in command.params if isinstance(parameter, click.Option))
    return {name: not option.is_flag for option in options for name in option.opts} | {"--help": False}


def _has_argument(command: click.Command, words: Sequence[str]) -> bool:
    own = _own_options(command)
    return any(not word.startswith("-") and not own.get(before) for before, word in pairwise(["", *words]))


def _rules(path: Sequence[str]) -> dict[str, Rule]:
    scopes = (" ".join(path[:length]) for length in range(len(path) + 1))
    return {name: rule for scope in scopes for name, rule in OPTIONS.get(scope, {}).items()}


def _translate(
    command: click.Command, path: Sequence[str], arguments: Sequence[str]
) -> Iterator[tuple[str, Rule | None, Sequence[str] | None]]:
    """Yield each option or argument with its rule, if it is Kafka's, and its replacement, if there is one."""
    own, rules, rest = _own_options(command), _rules(path), list(arguments)
    while rest:
        word = rest.pop(0)
        if word == "--":
            yield word, None, [word, *rest]
            return
        name, equals, value = word.partition("=") if word.startswith("--") else (word, "", "")
        if not name.startswith("--") and name not in own:
            yield word, None, [word]
            continue
        takes_value = own.get(name, name not in rules)
        typed = [word]
        if takes_value and not equals and rest and not rest[0].startswith("--"):
            typed.append(value := rest.pop(0))
        rule = rules.get(f"{name}=") or rules.get(name)
        if name in own and not (name == "--config" and rule and is_setting(value)):
            yield name, None, typed
            continue
        words = rule and (rule.words(value) if callable(rule.words) else rule.words)
        if words and words[0].startswith("-") and words[0] not in own:  # the rule is for another subcommand
            rule = words = None
        yield name, rule, words
