"""Imports every command, and prints its name."""

import click

from flyq.cli.root import root


def print_names(name: str, command: click.Command) -> None:
    print(name)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            print_names(f"{name} {child}", command.get_command(context, child))


if __name__ == "__main__":
    print_names("flyq", root)
