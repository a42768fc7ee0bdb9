"""Describes the commands from their definitions, for the manual."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from typing import NamedTuple

import click

from flyq.cli.admin.reassign import reassignment_options
from flyq.cli.common import options
from flyq.cli.root import root
from tools import json_fields

WIDTH = 88  # of command help; wider text would scroll on the site


class Help(NamedTuple):
    """A command's full name, one-line summary, and help text."""

    name: str
    summary: str
    text: str


@click.command()
@options.target_options
@options.change_options
@options.regex_option
@options.partitions_option
@options.progress_option
@reassignment_options
def common() -> None:
    """Holds the options that the reference describes once, instead of under every command."""


CONNECTION_FLAGS = ("-b", "--config", "--timeout")
"""Every command that connects to a cluster takes all of these, so its page omits them."""


def option_rows(command: click.Command) -> dict[str, tuple[str, str]]:
    """Return the syntax and description of each option except --help, by its first flag."""
    ctx = click.Context(command, **command.context_settings)
    listed = [param for param in command.params if isinstance(param, click.Option)]
    return {option.opts[0]: row for option in listed if (row := option.get_help_record(ctx))}


def common_options() -> str:
    """Return the help of the common options."""
    formatter = click.HelpFormatter(width=WIDTH)
    formatter.write_dl(list(option_rows(common).values()))
    return f"```text\n{formatter.getvalue()}```"


def help_text(ctx: click.Context, described: dict[str, tuple[str, str]]) -> str:
    """Return a command's help without its name, subcommands and exit codes.

    Common options are only named, as are those in `described`: the latest description of each flag on this page.
    """
    formatter = click.HelpFormatter(width=WIDTH)
    ctx.command.format_help_text(ctx, formatter)
    formatter.buffer[:] = [textwrap.dedent(formatter.getvalue())]
    if not isinstance(ctx.command, click.Group) and (arguments := ctx.command.collect_usage_pieces(ctx)[1:]):
        formatter.write_paragraph()
        formatter.write_text(f"Arguments: {' '.join(arguments)}")
    rows = option_rows(ctx.command)
    shared = [flag for flag, row in option_rows(common).items() if rows.get(flag) == row]
    repeated = [flag for flag, row in rows.items() if flag not in shared and described.get(flag) == row]
    described.update(rows)
    if own := [row for flag, row in rows.items() if flag not in shared + repeated]:
        with formatter.section("Options"):
            formatter.write_dl(own)
    if set(shared) >= set(CONNECTION_FLAGS):
        shared = [flag for flag in shared if flag not in CONNECTION_FLAGS]
    for title, flags in ("As above", repeated), ("Common options", shared):
        if flags:
            formatter.write_paragraph()
            formatter.write(textwrap.fill(f"{title}: {', '.join(flags)}", WIDTH, break_on_hyphens=False) + "\n")
    return "\n".join(line.rstrip() for line in formatter.getvalue().splitlines())


def contexts(command: click.Command, name: str) -> Iterator[click.Context]:
    """Yield a context for a command and for each of its subcommands."""
    yield (ctx := click.Context(command, info_name=name))
    if isinstance(command, click.Group):
        for child_name in command.list_commands(ctx):
            child = command.get_command(ctx, child_name)
            assert child is not None
            yield from contexts(child, f"{name} {child_name}")


def page_of(name: str) -> str:
    """Each top-level command has a page, and so has each group of `flyq admin`."""
    words = name.split()
    return " ".join(words[: 3 if words[1:2] == ["admin"] else 2])


def commands(command: click.Command = root) -> Iterator[Help]:
    """Yield the help of a command and of all its subcommands."""
    described: dict[str, dict[str, tuple[str, str]]] = {}
    for ctx in contexts(command, "flyq"):
        text = help_text(ctx, described.setdefault(page_of(ctx.command_path), {}))
        yield Help(ctx.command_path, ctx.command.get_short_help_str(limit=2 * WIDTH), text)


def command_pages() -> dict[str, list[Help]]:
    """Group the commands by page."""
    pages: dict[str, list[Help]] = {}
    for command in commands():
        pages.setdefault(page_of(command.name), []).append(command)
    return pages


def command_file(page: str) -> str:
    """Return the path of a command's page, relative to docs/reference."""
    return "cli.md" if page == "flyq" else f"cli/{'-'.join(page.split()[1:])}.md"


def command_index() -> str:
    """Return the table of command pages."""
    rows = [
        f"| [{page}]({command_file(page)}) | {listed[0].summary} |"
        for page, listed in COMMAND_PAGES.items()
        if page != "flyq"
    ]
    return "\n".join(["<!-- contents -->\n", "| Command | Purpose |", "|---|---|", *rows])


def json_text(name: str, described: dict[str, str]) -> str:
    """Describe a command's JSON. `described` has this page's texts, each with the command that first had it."""
    document = json_fields.DOCUMENTS[name]
    fields = ", ".join(f"`{field}`" for field in document.fields)
    text = f"{fields}.\n{document.note}".strip()
    if (first := described.setdefault(text, name)) != name:
        text = f"as for `{first.split()[-1]}`."
    return f"[JSON](../cli.md#json-documents): {text}"


def command_help(page: str) -> str:
    """Return the help and the JSON fields of the commands on one page."""
    blocks = []
    described: dict[str, str] = {}
    for command in COMMAND_PAGES[page]:
        if command.name != page:
            blocks.append(f"## {command.name}")
        elif command.text == command.summary and len(COMMAND_PAGES[page]) > 1:
            continue  # the table of commands has this line
        blocks.append(f"```text\n{command.text}\n```")
        if (name := command.name.removeprefix("flyq ")) in json_fields.DOCUMENTS:
            blocks.append(json_text(name, described))
    if any("Common options:" in block for block in blocks):
        blocks.append("See [common options](../cli.md#common-options).")
    return "\n\n".join(blocks)


def placeholder(page: str) -> str:
    """Return the line that a page's source has in place of its help. It is what a reader of the source sees."""
    return f"Run `{page} --help` for its usage, which `make docs` inserts here."


COMMAND_PAGES = command_pages()
