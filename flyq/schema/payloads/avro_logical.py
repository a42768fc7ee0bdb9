"""Avro's logical types. fastavro's own conversions use the local time zone, round decimals and fail on far dates.

Each class converts between the value of the underlying type, a Python object and that object's text.
"""

from __future__ import annotations

import re
import struct
from abc import ABC, abstractmethod
from datetime import UTC, date, datetime, time, timedelta
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal, InvalidOperation
from numbers import Integral
from typing import Any
from uuid import UUID

import msgspec

from flyq.records.scalars import plain_scalar
from flyq.schema.values import Form, Mismatch, expected

TEXT_CLASSES = (date, time, timedelta, Decimal, UUID)
"""A model's objects that become their JSON text if the schema has only a string for them."""
_MAX_DECIMAL_BYTES = 1024
"""Converting a decimal takes quadratic time: minutes for a megabyte."""
_MAX_DECIMAL_DIGITS = 2465
_EXACT = Context(MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)
_EPOCH = datetime(1970, 1, 1)
_EPOCH_DAY = _EPOCH.toordinal()
_DAYS_PER_MONTH = 30
_DURATION = struct.Struct("<III")
_DURATION_TEXT = re.compile(r"P(?=.)(?:([0-9]{1,10})M)?(?:([0-9]{1,10})D)?(?:T([0-9]{1,7}(?:\.[0-9]{1,9})?)S)?")


class OutOfRange:
    """Stands for a time that Python lacks. A model would take a plain number for seconds since 1970."""

    def __init__(self, raw: Any) -> None:
        self.raw = raw

    def __repr__(self) -> str:
        return f"OutOfRange({self.raw!r})"


class Logical(ABC):
    @abstractmethod
    def load(self, raw: Any) -> Any:
        """Return the object, or `raw` itself if there is none."""

    @abstractmethod
    def dump(self, value: Any) -> Any:
        """Return the underlying value for an object, or for such a value itself. Raises `ValueError`."""

    @abstractmethod
    def parse(self, text: str) -> Any:
        """Return what `dump` takes."""

    def for_json(self, raw: Any) -> Any:
        return msgspec.to_builtins(self.load(raw))

    def for_model(self, raw: Any) -> Any:
        value = self.load(raw)
        return OutOfRange(raw) if value is raw else value

    def takes_text(self, form: Form) -> bool:
        return form is Form.JSON


class Counted(Logical):
    """A time as a number of units, from `first` to `last`."""

    kind: type
    first: int
    last: int

    def parse(self, text: str) -> Any:
        return msgspec.convert(text, self.kind)

    def _checked(self, number: Any) -> int:
        if type(number) is not int and (isinstance(number, bool) or not isinstance(number, Integral)):
            raise expected(f"a {self.kind.__name__}", number)
        if not self.first <= int(number) <= self.last:
            raise Mismatch(f"the {self.kind.__name__} is outside {self.load(self.first)} to {self.load(self.last)}")
        return int(number)


class _Date(Counted):
    kind, first, last = date, date.min.toordinal() - _EPOCH_DAY, date.max.toordinal() - _EPOCH_DAY

    def load(self, raw: Any) -> Any:
        return date.fromordinal(raw + _EPOCH_DAY) if self.first <= raw <= self.last else raw

    def dump(self, value: Any) -> Any:
        if isinstance(value, date) and not isinstance(value, datetime):
            return value.toordinal() - _EPOCH_DAY
        return self._checked(value)

    def takes_text(self, form: Form) -> bool:
        return True


class _Time(Counted):
    kind, first = time, 0

    def __init__(self, unit: timedelta) -> None:
        self._unit, self.last = unit, timedelta(days=1) // unit - 1

    def load(self, raw: Any) -> Any:
        return (_EPOCH + raw * self._unit).time() if 0 <= raw <= self.last else raw

    def dump(self, value: Any) -> Any:
        if not isinstance(value, time):
            return self._checked(value)
        if value.tzinfo is not None:
            raise Mismatch("the time has a zone, but Avro's time of day has none")
        return (datetime.combine(_EPOCH, value) - _EPOCH) // self._unit


class _Timestamp(Counted):
    kind = datetime

    def __init__(self, unit: timedelta, *, is_local: bool) -> None:
        self._unit, self._is_local = unit, is_local
        self._epoch = _EPOCH if is_local else _EPOCH.replace(tzinfo=UTC)
        self.first, self.last = (datetime.min - _EPOCH) // unit, (datetime.max - _EPOCH) // unit

    def load(self, raw: Any) -> Any:
        return self._epoch + raw * self._unit if self.first <= raw <= self.last else raw

    def dump(self, value: Any) -> Any:
        if type(value) is not datetime:
            if not isinstance(value, datetime):
                return self._checked(value)
            value = plain_scalar(value)
        try:
            number = (value - self._epoch) // self._unit
        except TypeError:
            if self._is_local:
                raise Mismatch("the datetime has a zone, but a local timestamp has none") from None
            raise Mismatch("the datetime has no zone; give it one, or declare a local timestamp") from None
        return number if self.first <= number <= self.last else self._checked(number)


class _Decimal(Logical):
    def __init__(self, precision: int, scale: int, size: int | None) -> None:
        self._precision, self._scale, self._size = min(precision, _MAX_DECIMAL_DIGITS), scale, size

    def load(self, raw: Any) -> Any:
        if len(raw) > _MAX_DECIMAL_BYTES:
            raise Mismatch(f"a decimal has {len(raw)} bytes, but the limit is {_MAX_DECIMAL_BYTES}")
        return _EXACT.scaleb(int.from_bytes(raw, signed=True), -self._scale)

    def dump(self, value: Any) -> Any:
        if isinstance(value, bytes | bytearray):
            value = self.load(value)
        elif type(value) is int:
            value = Decimal(value)
        elif not isinstance(value, Decimal):
            raise expected("a Decimal", value)
        if not value.is_finite():
            raise Mismatch("an Avro decimal has no NaN or infinity")
        if value and value.adjusted() + self._scale >= self._precision:
            raise Mismatch(f"the decimal has more than {self._precision - self._scale} digits before its point")
        scaled = _EXACT.scaleb(value, self._scale)
        if (number := int(scaled)) != scaled:
            raise Mismatch(f"the decimal has more than {self._scale} digits after its point")
        size = (number.bit_length() + 8) // 8 if self._size is None else self._size
        if size > _MAX_DECIMAL_BYTES:
            raise Mismatch(f"a decimal has {size} bytes, but the limit is {_MAX_DECIMAL_BYTES}")
        return number.to_bytes(size, signed=True)

    def parse(self, text: str) -> Any:
        try:
            return Decimal(text)
        except InvalidOperation:
            raise Mismatch("the text is not a decimal") from None


class _Uuid(Logical):
    """Other writers do not check the text, so it is shown as it is. A model may declare either type."""

    def load(self, raw: Any) -> Any:
        try:
            return UUID(raw)
        except ValueError:
            return raw

    def dump(self, value: Any) -> Any:
        if isinstance(value, UUID):
            return str(value)
        if not isinstance(value, str):
            raise expected("a UUID", value)
        if self.load(value) is value:
            raise Mismatch("the text is not a UUID")
        return value

    def parse(self, text: str) -> Any:
        return text

    def for_json(self, raw: Any) -> Any:
        return raw

    def for_model(self, raw: Any) -> Any:
        return raw


class _FixedUuid(Logical):
    def load(self, raw: Any) -> Any:
        return UUID(bytes=raw)

    def dump(self, value: Any) -> Any:
        if isinstance(value, bytes | bytearray):
            return UUID(bytes=bytes(value)).bytes
        if not isinstance(value, UUID):
            raise expected("a UUID", value)
        return value.bytes

    def parse(self, text: str) -> Any:
        return UUID(text)

    def for_model(self, raw: Any) -> Any:
        return self.for_json(raw)

    def takes_text(self, form: Form) -> bool:
        return form is not Form.PYTHON


class _Duration(Logical):
    """Months, days and milliseconds. A `timedelta` has no months, but the text keeps them."""

    def load(self, raw: Any) -> Any:
        months, days, milliseconds = _DURATION.unpack(raw)
        try:
            return timedelta(months * _DAYS_PER_MONTH + days, milliseconds=milliseconds)
        except OverflowError:
            return raw

    def dump(self, value: Any) -> Any:
        if isinstance(value, bytes | bytearray) and len(value) == _DURATION.size:
            return value
        if not isinstance(value, timedelta):
            raise expected("a timedelta", value)
        if value.days < 0:
            raise Mismatch("an Avro duration cannot be negative")
        return _DURATION.pack(0, value.days, value.seconds * 1000 + value.microseconds // 1000)

    def parse(self, text: str) -> Any:
        if (match := _DURATION_TEXT.fullmatch(text)) is None:
            return msgspec.convert(text, timedelta)
        months, days, seconds = (Decimal(part or 0) for part in match.groups())
        try:
            return _DURATION.pack(int(months), int(days), int(_EXACT.scaleb(seconds, 3)))
        except struct.error:
            raise Mismatch("the duration is too long") from None

    def for_json(self, raw: Any) -> Any:
        months, days, milliseconds = _DURATION.unpack(raw)
        seconds = f"{milliseconds // 1000}.{milliseconds % 1000:03}".rstrip("0").rstrip(".")
        text = (f"{months}M" if months else "") + (f"{days}D" if days else "")
        return f"P{text}T{seconds}S" if milliseconds else f"P{text or '0D'}"


_MILLISECOND, _MICROSECOND = timedelta(milliseconds=1), timedelta(microseconds=1)
_BY_NAMES: dict[tuple[str, str, int | None], Logical] = {
    ("int", "date", None): _Date(),
    ("int", "time-millis", None): _Time(_MILLISECOND),
    ("long", "time-micros", None): _Time(_MICROSECOND),
    ("long", "timestamp-millis", None): _Timestamp(_MILLISECOND, is_local=False),
    ("long", "timestamp-micros", None): _Timestamp(_MICROSECOND, is_local=False),
    ("long", "local-timestamp-millis", None): _Timestamp(_MILLISECOND, is_local=True),
    ("long", "local-timestamp-micros", None): _Timestamp(_MICROSECOND, is_local=True),
    ("string", "uuid", None): _Uuid(),
    ("fixed", "uuid", 16): _FixedUuid(),
    ("fixed", "duration", _DURATION.size): _Duration(),
}


def logical_type(schema: dict[str, Any]) -> Logical | None:
    """Return None for an unknown or invalid one, which Avro requires to be ignored."""
    kind, name = schema["type"], str(schema.get("logicalType"))
    size = schema["size"] if kind == "fixed" else None
    if name == "decimal" and kind in ("bytes", "fixed"):
        precision, scale = schema.get("precision"), schema.get("scale", 0)
        if type(precision) is int and type(scale) is int and 0 <= scale <= precision and 0 < precision < 2**31:
            return _Decimal(precision, scale, size)
    return _BY_NAMES.get((kind, name, size))
