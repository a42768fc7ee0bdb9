"""The mapping that the asyncio and the synchronous table share."""

from __future__ import annotations

from collections.abc import ItemsView, Mapping, ValuesView
from typing import TYPE_CHECKING

from flyq.client.table.lookups import Lookups, Undecodable
from flyq.records.type_variables import K, V

if TYPE_CHECKING:  # the compiled class cannot be generic, so type checkers see the methods of `Mapping` instead
    from collections.abc import Iterator
    from typing import Any

    from flyq.client.table.lookups import Published

    class _Base(Mapping[K, V]):
        _published: Published

        def _checked_values(self) -> dict[Any, Any]: ...
        def __getitem__(self, key: K) -> V: ...
        def __iter__(self) -> Iterator[K]: ...
        def __len__(self) -> int: ...
else:

    class _Base(Lookups, Mapping):
        pass


class TableMapping(_Base[K, V]):
    def snapshot(self, *, skip_undecodable: bool = False) -> dict[K, V]:
        """Copy the table in one step. `items` and `values` iterate over such a copy.

        Args:
            skip_undecodable: Leave out the keys whose values cannot be decoded.

        Returns:
            A new dict. The values themselves are shared with the table, so do not modify them.

        Raises:
            UndecodableRecord: A value cannot be decoded.
            FlyqError: As for a lookup.
        """
        values = self._checked_values().copy()
        for key in [key for key, value in values.items() if type(value) is Undecodable]:
            if not skip_undecodable:
                raise values[key].error()
            del values[key]
        return values

    def items(self) -> ItemsView[K, V]:
        """Return the items of a `snapshot`."""
        return self.snapshot().items()

    def values(self) -> ValuesView[V]:
        """Return the values of a `snapshot`."""
        return self.snapshot().values()
