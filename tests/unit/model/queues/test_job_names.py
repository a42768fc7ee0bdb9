"""The text of a job's name."""

import pytest

from flyq.model.queues.job_names import NAME_HEADER, job_name, name_header


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, None),
        (b"", None),
        ("shop.tâches.send".encode(), "shop.tâches.send"),
        (rb"App\Jobs\Send", r"App\Jobs\Send"),
        (b"a\x00\n\x1b[2J\xff", r"a\x00\x0a\x1b[2J\xff"),
        (rb"a\x00", r"a\x5cx00"),
        ("\u202eevil".encode(), r"\xe2\x80\xaeevil"),
        ("😀".encode() * 300, "😀" * 255),
        (b"\x00" * 300, (r"\x00" * 64)[:255]),
    ],
    ids=range(9),
)
def test_the_last_header_is_shown_as_printable_text(value, text):
    assert job_name([(NAME_HEADER, b"earlier"), (NAME_HEADER, value), ("other", b"x")]) == text


def test_a_long_name_is_shortened_between_characters():
    assert name_header("é" * 300) == {NAME_HEADER: "é".encode() * 255}
