"""The commands and options of Kafka's tools, and what FlyQ has in their place. `kafka_form.py` applies them."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple


class Rule(NamedTuple):
    """`words` replace an option; None leaves it out for lack of an equivalent. A function gets the option's value."""

    words: Sequence[str] | Callable[[str], Sequence[str] | None] | None
    note: str = ""


TOOLS = {
    "console-consumer": "consume",
    "console-producer": "produce",
    "consumer-groups": "admin groups",
    "share-groups": "admin groups",
    "group": "admin groups",
    "topic": "admin topics",
    "get-offsets": "admin partitions list-offsets",
}
"""By name, without `kafka-` and `.sh`. The subcommands of `flyq admin` are found by their own names."""

REDIRECTS = {
    "admin topics": {
        "--under-replicated-partitions": "admin partitions list",
        "--under-min-isr-partitions": "admin partitions list",
        "--unavailable-partitions": "admin partitions list",
        "--topics-with-overrides": "admin configs describe",
    },
    "admin configs": {
        **dict.fromkeys(("--entity-type groups", "--group"), "admin groups"),
        **dict.fromkeys(("--entity-type users", "--entity-type clients", "--entity-type ips"), "admin quotas"),
        **dict.fromkeys(("--user", "--client", "--ip", "--user-defaults", "--client-defaults"), "admin quotas"),
    },
}
"""The options that select a feature which FlyQ has under another command."""

NOTES = {"admin quotas": "SCRAM passwords are under `flyq admin users`"}


def _settings(option: str) -> Callable[[str], list[str]]:
    """Repeat `option` for each item of a list such as `a=1,b=[x,y]`. A broker's default gets the topic's key."""

    def translate(text: str) -> list[str]:
        from flyq.kafka.config_names import BROKER, FLYQ_KEYS

        items = (item.partition("=") for item in re.split(r",(?![^\[]*\])", text))
        return [word for key, *value in items for word in (option, FLYQ_KEYS[BROKER].get(key, key) + "".join(value))]

    return translate


def _with(*words: str) -> Callable[[str], list[str]]:
    return lambda value: [*words, value]


def _name_or_pattern(name: str) -> list[str]:
    return [name] if re.fullmatch(r"[\w.-]+", name) else ["-r", name]


def _topic_and_partitions(text: str) -> list[str]:
    topic, _, partitions = text.partition(":")
    return [topic, "-p", partitions] if partitions else [topic]


def _servers(addresses: str) -> list[str]:
    return ["-b", re.sub(r":9092\b", ":7171", addresses)]


_ARGUMENT, _NOT_NEEDED = Rule(_with()), Rule(())
_SERVERS = Rule(_servers, "-b takes the brokers' own port (7171 by default), not that of the Kafka listener")
_CLIENT_FILE = Rule(("--config", "client.toml"), "client.toml holds TLS and login settings, in its [client] section")
_CLIENT_SETTING = Rule(None, "TLS and login settings belong in the file that --config names")
_PRINT = Rule(None, "-f chooses the output, as in -f '%k:%v\\n' or -f json")
_PARSE = Rule(None, "-K splits each line into key and value, as in -K :")
_ALL = Rule(("-r", ".*"))

OPTIONS: dict[str, dict[str, Rule]] = {
    "": {
        "--bootstrap-server=": _SERVERS,
        "--broker-list=": _SERVERS,
        "--zookeeper=": Rule(None, "-b names the brokers"),
        "--command-config=": _CLIENT_FILE,
        "--command-property=": _CLIENT_SETTING,
    },
    "consume": {
        "--topic=": _ARGUMENT,
        "--include=": Rule(_with("-r")),
        "--whitelist=": Rule(_with("-r")),
        "--from-beginning": Rule(("-o", "start")),
        "--partition=": Rule(_with("-p")),
        "--max-messages=": Rule(_with("-n")),
        "--timeout-ms=": Rule(None, "-e stops at the end of the log"),
        "--skip-message-on-error": Rule(("--skip-corrupt",)),
        "--consumer.config=": _CLIENT_FILE,
        "--consumer-property=": _CLIENT_SETTING,
        **dict.fromkeys(("--property=", "--formatter-property=", "--formatter="), _PRINT),
        **dict.fromkeys(("--key-deserializer=", "--value-deserializer="), _PRINT),
    },
    "produce": {
        "--topic=": _ARGUMENT,
        "--compression-codec=": Rule(lambda codec: ["-z", codec or "gzip"]),
        "--request-required-acks=": Rule(lambda acks: ["--acks", "all" if acks == "-1" else acks]),
        "--request-timeout-ms=": Rule(lambda value: ["--timeout", f"{value}ms"]),
        "--producer.config=": _CLIENT_FILE,
        "--producer-property=": _CLIENT_SETTING,
        **dict.fromkeys(("--property=", "--reader-property=", "--line-reader="), _PARSE),
    },
    "admin": {
        "--add-config=": Rule(_settings("-c")),
        "--delete-config=": Rule(_settings("--remove")),
        "--entity-name=": _ARGUMENT,
    },
    "admin topics": {
        "--topic=": Rule(_name_or_pattern),
        "--config=": Rule(_with("-c")),
        "--exclude-internal": _NOT_NEEDED,
        "--replica-assignment=": Rule(None, "`flyq admin partitions reassign` places replicas"),
    },
    "admin topics create": {"--topic=": _ARGUMENT},
    "admin import-kafka": {"--bootstrap-server=": _ARGUMENT},
    "admin partitions": {
        "--topic=": Rule(_name_or_pattern),
        "--under-replicated-partitions": Rule(("--under-replicated",)),
        "--under-min-isr-partitions": Rule(("--under-min-isr",)),
        "--unavailable-partitions": Rule(("--unavailable",)),
    },
    "admin configs": {
        "--topic=": _ARGUMENT,
        "--config=": Rule(_with("-c")),
        "--entity-type=": Rule(lambda kind: {"topics": [], "brokers": ["--cluster"]}.get(kind)),
        "--entity-default": _NOT_NEEDED,
        "--broker-defaults": Rule(("--cluster",)),
        "--topics-with-overrides": Rule(("--changed",)),
        "--all": _NOT_NEEDED,
    },
    "admin groups": {
        "--group=": _ARGUMENT,
        "--config=": Rule(_with("-c")),
        "--entity-type=": Rule(lambda _: ()),
    },
    "admin groups delete-offsets": {
        "--topic=": Rule(_topic_and_partitions, "`flyq admin groups delete` deletes all of a group's offsets"),
    },
    "admin groups list": {"--state=": Rule(None, "the list shows each group's state")},
    "admin groups describe": {"--all-groups": _ALL, "--state": _NOT_NEEDED, "--verbose": _NOT_NEEDED},
    "admin groups reset-offsets": {
        "--topic=": Rule(_topic_and_partitions),
        "--all-topics": _NOT_NEEDED,
        "--execute": _NOT_NEEDED,
        "--export": Rule(None, "`flyq admin groups export-offsets` writes the committed offsets"),
    },
}
"""The rules for a command and its subcommands. A name that ends with `=` takes a value."""
