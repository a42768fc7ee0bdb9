"""The warnings for validators whose files a broker lacks."""

from flyq.host.os_filesystem import OsFileSystem
from flyq.security.validation.missing_files import file_rules, missing_files


def test_only_missing_files_are_reported_with_a_similar_name(tmp_path):
    for name in ("no_cards.py", "order.json"):
        (tmp_path / name).touch()
    rules = file_rules("key-required,python:no_cards,python:no_card,json-schema:order,python:order")
    misspelt, wrong_kind = missing_files(OsFileSystem(), str(tmp_path), rules, 2)
    assert "broker 2 has no file no_card.py" in misspelt and misspelt.endswith("did you mean python:no_cards?")
    assert "no file order.py" in wrong_kind and "did you mean" not in wrong_kind


def test_a_missing_directory_is_named_as_the_cause(tmp_path):
    (warning,) = missing_files(OsFileSystem(), str(tmp_path / "absent"), ["python:a"], 1)
    assert "validation.folder cannot be read (No such file or directory)" in warning


def test_an_unset_folder_is_named_as_the_cause():
    (warning,) = missing_files(OsFileSystem(), "", ["python:a"], 1)
    assert "a.py, because validation.folder is not set;" in warning


def test_only_a_file_of_the_right_kind_is_suggested(tmp_path):
    (tmp_path / "orders").touch()
    (warning,) = missing_files(OsFileSystem(), str(tmp_path), ["python:order"], 1)
    assert warning.endswith("no file order.py; every write is refused until the brokers have that file")
