"""Change DIR/client.toml. The operator's comments and other settings stay, as do its encoding, mode and owner.

The exception is a file that gains a password, which becomes private.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from flyq.app.config import DEFAULT_PORT, ClientSection, load_settings, parse_toml
from flyq.app.offline.new_cluster import write_files
from flyq.host.filesystem import FileSystem
from flyq.host.os_filesystem import replace_as_owner
from flyq.model.errors import ConfigError, UsageError
from flyq.model.inputs.addresses import parse_address
from flyq.model.inputs.text import decode_text, encode_like
from flyq.storage.datadir.directory import translate_os_errors

_SERVERS = "bootstrap_servers"
_STRING = "|".join((r'"""(?:[^\\]|\\[\s\S])*?"""', r"'''[\s\S]*?'''", r'"(?:[^"\\\n]|\\.)*"', r"'[^'\n]*'"))
_COMMENT = r"#[^\r\n]*"
_VALUE = rf"{_STRING}|\[(?:{_STRING}|{_COMMENT}\r?\n|[\s,])*\]"
_HEADER = re.compile(r"""^[ \t]*\[[ \t]*["']?client["']?[ \t]*\][^\n]*\n""", re.MULTILINE)


class ClientFile:
    """The text of DIR/client.toml, which is empty if there is no file. Methods raise `FlyqError`."""

    def __init__(self, fs: FileSystem, directory: str) -> None:
        self._fs, self.path = fs, f"{directory}/client.toml"
        self.exists = fs.exists(self.path)
        with translate_os_errors(f"reading {self.path}", directory):
            self._content = fs.read_bytes(self.path) if self.exists else b""
        self._text = self._stored = decode_text(self._content, self.path)

    @property
    def changed(self) -> bool:
        return self._text != self._stored

    @property
    def settings(self) -> ClientSection:
        values = [(self.path, key, value) for key, value in self._values(self._text).items()]
        section: ClientSection = load_settings(None, {}, {}, values).section("client")
        return section

    @property
    def servers(self) -> list[str]:
        """The bootstrap servers that the file lists. Raises `ConfigError` if any of its settings is invalid."""
        servers = self.settings.bootstrap_servers.replace(",", " ").split()
        return servers if f"client.{_SERVERS}" in self._values(self._text) else []

    def lists_any(self, addresses: Iterable[str]) -> bool:
        """Whether one of `addresses` is a bootstrap server."""
        return not set(map(_normalized, addresses)).isdisjoint(map(_normalized, self.servers))

    def list_servers(self, current: Sequence[str], former: Collection[str] = ()) -> None:
        """Add the `current` addresses and drop the `former` ones. Other entries, such as a proxy, stay."""
        listed = self.servers
        dropped = set(map(_normalized, former)).difference(map(_normalized, current))
        kept = [address for address in listed if _normalized(address) not in dropped]
        added = [address for address in dict.fromkeys(current) if not self.lists_any([address])]
        if (wanted := kept + added) != listed:
            self.set({_SERVERS: ",".join(wanted)})

    def set(self, values: Mapping[str, str]) -> None:
        """Set keys of the `[client]` section, without writing the file."""
        for key, value in values.items():
            before = self._values(self._text)
            if (wanted := before | {f"client.{key}": value}) != before:
                self._text = self._choose(_edits(self._text, key, value), wanted, key)

    def write(self) -> None:
        """Write the changes, if there are any."""
        directory, name = os.path.split(self.path)
        with translate_os_errors(f"writing {self.path}", directory):
            if self.changed and self.exists:
                before, after = (self._values(text).get("client.password") for text in (self._stored, self._text))
                mode = None if before == after else 0o600
                content = encode_like(self._content, self._text)
                replace_as_owner(os.path.realpath(self.path), content, like=self.path, mode=mode)
            elif self.changed:
                write_files(self._fs, directory, {name: self._text.encode()})

    def _values(self, text: str) -> dict[str, object]:
        return dict(parse_toml(text.encode(), self.path))

    def _choose(self, edits: Iterable[str], wanted: Mapping[str, object], key: str) -> str:
        for text in edits:
            try:
                if self._values(text) == wanted:
                    return text
            except ConfigError:
                continue
        raise ConfigError(f"{key} cannot be set in {self.path}; write the settings under a [client] header")


def _normalized(address: str) -> tuple[str, int]:
    """Return the same value for all spellings of an address, such as `Broker-1` and `broker-1:7171`."""
    try:
        host, port = parse_address(address)
    except UsageError:
        return address, 0
    return host.lower(), port or DEFAULT_PORT


def _edits(text: str, key: str, value: str) -> Iterator[str]:
    """Yield texts that may have `key` set. A match can be in a comment or a string, so the caller parses each."""
    encoded, newline = msgspec.json.encode(value).decode(), "\r\n" if "\r\n" in text else "\n"
    for match in re.finditer(rf"""{key}["']?[ \t]*=[ \t]*({_VALUE})""", text):
        comments = [token for token in re.findall(rf"{_STRING}|{_COMMENT}", match[1]) if token.startswith("#")]
        line = text.rfind("\n", 0, match.start()) + 1
        above = "".join(comment + newline for comment in comments)  # those inside an array
        yield text[:line] + above + text[line : match.start(1)] + encoded + text[match.end(1) :]
    assignment = f"{key} = {encoded}{newline}"
    ended = text if not text or text.endswith("\n") else text + newline
    yield ended + assignment
    for header in _HEADER.finditer(ended):
        yield ended[: header.end()] + assignment + ended[header.end() :]
    yield f"{ended}[client]{newline}{assignment}"
    yield f"client.{assignment}{text}"  # dotted keys rule out a header
