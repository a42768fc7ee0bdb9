"""The key and value types of records. They default to bytes."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    K = TypeVar("K", default=bytes)
    V = TypeVar("V", default=bytes)
else:
    from typing import TypeVar

    # `default` needs Python 3.13, so `bound` stands in for it at run time: msgspec uses the bound as the type when it
    # decodes a class without type arguments.
    K = TypeVar("K", bound=bytes)
    V = TypeVar("V", bound=bytes)
