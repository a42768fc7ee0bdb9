"""The summary of a topic's dead letters."""

from __future__ import annotations

from flyq.gateway.rest.letter_list import ListedLetter, summarize


def test_the_groups_with_the_most_letters_are_listed() -> None:
    blank = ListedLetter(**dict.fromkeys(ListedLetter._fields))._replace(timestamp=1, partition=0)
    groups = [*"abcdefghijk", "z", "z"]
    letters = [blank._replace(offset=offset, group=group) for offset, group in enumerate(groups)]
    [errors] = summarize(letters, 2)["errors"]
    assert (errors["groups"], errors["groups_left_out"]) == ([*"abcdefghi", "z"], 2)
