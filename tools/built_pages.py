"""Completes the pages whose generated text is not kept in git: the commands and the protocol's messages."""

from __future__ import annotations

from tools.command_pages import COMMAND_PAGES, command_file, command_help, placeholder
from tools.protocol_pages import with_messages

MESSAGES = "docs/reference/protocol-messages.md"
COMMANDS = {f"docs/reference/{command_file(page)}": page for page in COMMAND_PAGES if page != "flyq"}


def built(path: str, source: str) -> str:
    """Return the Markdown that the manual shows for the page at `path`, relative to the repository's root.

    Raises:
        ValueError: A command's page has no place for its help, or notes name an API that does not exist.
    """
    if path == MESSAGES:
        return with_messages(source)
    if page := COMMANDS.get(path):
        if placeholder(page) not in source:
            raise ValueError(f"{path} lacks the line: {placeholder(page)}")
        return source.replace(placeholder(page), command_help(page))
    return source
