"""A command line for Kafka's tools is refused with FlyQ's form of it."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import click
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.cli.kafka_form import _command, kafka_advice
from flyq.cli.kafka_options import OPTIONS, REDIRECTS, TOOLS
from flyq.cli.root import root, run

FORMS = {
    "topics list": "admin topics list",
    "admin topic list": "admin topics list",
    "users list": "admin users list",
    "consume t --from-beginning": "consume t -o start",
    "admin topics create t --config retention.ms=1000": "admin topics create t -c retention.ms=1000",
    "admin topics alter t --config=a=1 --config f.toml": "admin topics alter t -c a=1 --config f.toml",
    "kafka-topics.sh --bootstrap-server h:9092 --create --topic t --partitions 3": (
        "admin topics create -b h:7171 t --partitions 3"
    ),
    "admin topics --list --command-config c.properties": "admin topics list --config client.toml",
    "topics --describe": "admin topics describe -r '.*'",
    "topics --describe --under-replicated-partitions": "admin partitions list --under-replicated",
    "topics --describe --topics-with-overrides --topic t": "admin configs describe --changed t",
    "topics --delete --topic 'test-.*'": "admin topics delete -r 'test-.*'",
    "topics --delete --topic t --topic-id x": "admin topics delete t --dry-run",
    "console-consumer --include 'a|b' --group g --max-messages 5 -e": "consume -r 'a|b' --group g -n 5 -e",
    "consume --topic t --partition 0 --offset earliest --property print.key=true": "consume t -p 0 --offset earliest",
    "console-producer --topic t --request-required-acks -1 --compression-codec": "produce t --acks all -z gzip",
    "produce --topic t -- --topic": "produce t -- --topic",
    "consumer-groups --list --state": "admin groups list",
    "consumer-groups --describe --group g --members --verbose": "admin groups describe g --members",
    "consumer-groups --describe --all-groups": "admin groups describe -r '.*'",
    "consumer-groups --delete --group g --topic t": "admin groups delete g --dry-run",
    "groups --reset-offsets --topic t:0,1 --group g --shift-by -5": (
        "admin groups reset-offsets g t -p 0,1 --shift-by -5 --dry-run"
    ),
    "groups --reset-offsets --group g --all-topics --to-earliest --execute": (
        "admin groups reset-offsets g --to-earliest"
    ),
    "configs --alter --entity-type topics --entity-name t --add-config a=1,b=[x,y]": (
        "admin configs alter t -c a=1 -c 'b=[x,y]'"
    ),
    "configs --alter --topic t --delete-config a,b": "admin configs alter t --remove a --remove b",
    "configs --alter --entity-type brokers --entity-default --add-config log.retention.ms=1": (
        "admin configs alter --cluster -c retention.ms=1"
    ),
    "configs --describe --entity-type topics --all": "admin configs describe -r '.*'",
    "configs --alter --entity-type groups --entity-name g --add-config a=1": "admin groups alter g -c a=1",
    "groups --delete-offsets --group g --topic t:0,1": "admin groups delete-offsets g t -p 0,1",
}
WITHOUT_FORM = {
    "groups --delete-offsets --group g --topic a:0 --topic b": "one topic at a time",
    "groups --delete-offsets --group a --group b --topic t": "it takes one GROUP",
    "topics": "admin topics --help`",
    "groups --delete-offsets --group g --topic t": "deletes all of a group's offsets",
    "groups --reset-offsets --group a --group b --topic t --to-latest": "it takes one GROUP",
    "groups --reset-offsets --group g --to-latest --execute": "it resets all of the group's topics",
    "groups --reset-offsets --all-groups --topic t --to-latest": "it takes one GROUP",
    "groups --reset-offsets --group g --topic a:0 --topic b --to-latest": "one topic at a time",
    "configs --alter --entity-type brokers --entity-name 1 --add-config a=secret": "configuration file",
    "configs --alter --entity-type users --entity-name u --add-config SCRAM-SHA-256=[password=secret]": "admin users",
    "produce t --producer-property sasl.password=secret": "--producer-property is left out: TLS and login",
    "produce t --property parse.key=true": "--property is left out: -K",
}


@pytest.mark.parametrize(("typed", "form"), FORMS.items())
def test_the_error_gives_a_valid_command(typed: str, form: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(shlex.split(typed)) == 2
    assert f"; FlyQ's form is `flyq {form}`" in capsys.readouterr().err
    command, words = root, shlex.split(form)
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    command.make_context("flyq", words)
    assert kafka_advice(root, shlex.split(form)) is None


@pytest.mark.parametrize(("typed", "advice"), WITHOUT_FORM.items())
def test_what_has_no_translation_is_explained(typed: str, advice: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(shlex.split(typed)) == 2
    error = capsys.readouterr().err
    assert advice in error and "secret" not in error


@pytest.mark.parametrize(
    "typed", ["prodcue", "--nope", "admin topics lst", "consume t --nope", "dev --bootstrap-server h", "log --dump"]
)
def test_other_mistakes_get_no_translation(typed: str) -> None:
    assert kafka_advice(root, typed.split()) is None


def test_the_tables_name_existing_commands() -> None:
    targets = [target for redirects in REDIRECTS.values() for target in redirects.values()]
    assert all(_command(root, path.split()) for path in (*TOOLS.values(), *REDIRECTS, *targets, *OPTIONS))


WORDS = sorted({name.rstrip("=") for rules in OPTIONS.values() for name in rules})
WORDS += ["--alter", "--describe", "--reset-offsets", "--", "-", "", "-b", "a=1", "t:0", "brokers", "--topic="]


@given(st.sampled_from([*TOOLS, "configs", "admin"]), st.lists(st.sampled_from(WORDS), max_size=6))
@settings(deadline=None)
def test_any_arguments_get_one_line(tool: str, words: list[str]) -> None:
    advice = kafka_advice(root, [tool, *words])
    assert tool == "admin" or re.fullmatch("FlyQ's form is `flyq .+", advice)


def test_the_last_config_file_applies_whatever_its_name(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    for name, port in (("env=a b.toml", 4001), ("other.toml", 4002)):
        Path(name).write_text(f"[listen]\nport = {port}\n")
    monkeypatch.setenv("FLYQ_CONFIG", "env=a b.toml")
    for arguments, port in (([], 4001), (["--config", "env=a b.toml", "--config", "other.toml"], 4002)):
        assert run(["config", "show", "--format", "json", *arguments]) == 0
        assert str(port) in capsys.readouterr().out
