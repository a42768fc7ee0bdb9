"""A listing in ranges equals a plain one, whatever the store supports."""

import obstore
import pytest
from obstore.exceptions import GenericError
from obstore.store import MemoryStore

from flyq.backup import object_storage

LIST = obstore.list


def unsorted(store, **options):
    objects = LIST(store, **options).collect()[::-1]
    return [objects[:3], objects[3:]]


def without_offset(store, offset, **options):
    return LIST(store, **options)


def refusing(store, **options):
    raise GenericError("non-2xx status code: 501")


@pytest.mark.parametrize("other", ["15.txt", "15/nested"])
@pytest.mark.parametrize("list_objects", [LIST, unsorted, without_offset, refusing])
def test_ranges_omit_nothing(monkeypatch, list_objects, other):
    def storage():
        return object_storage.ObjectStorage("s3://bucket", store)

    store = MemoryStore()
    for name in *map(str, range(10, 40, 2)), other:
        store.put(name, name.encode())
    monkeypatch.setattr(object_storage, "_PAGE_NAMES", 3)
    monkeypatch.setattr(obstore, "list", list_objects)
    assert storage().split_listing(["0", "12", "12", "21", "34"]) == storage().listing()
    assert set(storage().entries("12", "18")) == {"14", other.removesuffix("/nested"), "16", "18"}
