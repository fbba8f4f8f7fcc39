"""The arguments of a task, as the fields "args", "kwargs" and "types" of its payload.

A value that JSON lacks is stored as a string or a number.  The field "types" has the
name of its type under the same path:

    {"args": [7, "9.90"], "kwargs": {}, "types": {"args": {"1": "decimal"}}}

Because the names are outside the arguments, no dictionary of the user can be mistaken
for one.  A payload without that field needs no conversion.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from .limits import MAX_LEVELS

_MICROSECOND = timedelta(microseconds=1)

# A payload can choose only among these, so it cannot make a worker load a class.
_PARSERS: dict[str, Callable[[Any], Any]] = {
    "date": date.fromisoformat,
    "datetime": datetime.fromisoformat,
    "decimal": Decimal,
    "timedelta": lambda number: number * _MICROSECOND,
    "uuid": UUID,
}


def encode(args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the payload's fields as JSON values, or raise TypeError or ValueError."""
    fields, types = _split({"args": list(args), "kwargs": dict(kwargs)}, level=-1)
    return fields | {"types": types} if types else fields


def decode(payload: dict[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Return the args and kwargs of a payload.  Raise ValueError if its types are bad."""
    if "types" in payload:
        try:
            payload = _join(payload, payload["types"])
        except Exception as error:  # Each parser has its own errors.
            raise ValueError(
                f'cannot apply the "types" of a task: {error!r}'
            ) from error
    return payload.get("args", []), payload.get("kwargs", {})


def _split(value: Any, level: int) -> tuple[Any, Any]:
    """Return a JSON value and its types.  The types are empty if it needs none.

    An argument has the level 1, and its items have the level 2.
    """
    match value:
        case None | str() | int() | float():
            return value, None
        case dict() | list() | tuple() if level > MAX_LEVELS:
            raise ValueError(
                f"an argument must not exceed {MAX_LEVELS} levels:"
                " flatten it, and check that it does not contain itself"
            )
        case dict():
            parts = {_key(key): _split(item, level + 1) for key, item in value.items()}
            items = {key: item for key, (item, _) in parts.items()}
            return items, {key: types for key, (_, types) in parts.items() if types}
        case list() | tuple():
            items, types = _split({str(i): item for i, item in enumerate(value)}, level)
            return list(items.values()), types
        case datetime(tzinfo=ZoneInfo(key=str(zone))):
            return value.isoformat(), f"datetime {zone}"
        case datetime():  # It is also a date.
            return value.isoformat(), "datetime"
        case date():
            return value.isoformat(), "date"
        case timedelta():
            return value // _MICROSECOND, "timedelta"
        case Decimal():
            return str(value), "decimal"
        case UUID():
            return str(value), "uuid"
    raise TypeError(
        f"a task cannot take a value of type {type(value).__name__}:"
        " pass a JSON value, UUID, datetime, date, timedelta or Decimal"
    )


def _key(key: Any) -> str:
    """Return the string that JSON has for a dictionary's key."""
    if isinstance(key, str):
        return key
    if isinstance(key, int | float | None):
        return json.dumps(key, allow_nan=False)
    raise TypeError(f"JSON has no keys of type {type(key).__name__}: pass str(key)")


def _join(value: Any, types: Any) -> Any:
    """Undo _split, and leave the JSON value unchanged."""
    if isinstance(types, str):
        name, _, zone = types.partition(" ")
        parsed = _PARSERS[name](value)
        return _in_zone(parsed, ZoneInfo(zone)) if zone else parsed
    joined = value.copy()
    for key, inner in types.items():
        index = int(key) if isinstance(value, list) else key
        joined[index] = _join(value[index], inner)
    return joined


def _in_zone(at: datetime, zone: ZoneInfo) -> datetime:
    """Return the same instant in a time zone."""
    # astimezone would change a time that the clocks skip, and can overflow.
    for fold in 0, 1:
        local = at.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == at.utcoffset():
            return local
    return at.astimezone(zone)  # The publisher had other rules for the zone.
