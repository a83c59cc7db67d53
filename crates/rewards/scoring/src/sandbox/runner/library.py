"""The classes of Python and its libraries that both processes know by name.

The tests' process builds such values from arguments that the solution has chosen. So this module lists only classes
whose constructors have no side effects.
"""

from __future__ import annotations

import collections
import enum
import sys
import types
from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from importlib import import_module
from typing import Any

IMMUTABLE: tuple[type, ...] = (int, float, complex, str, bytes, tuple, frozenset)
# A subclass comes before its base.
CONTAINERS: tuple[type, ...] = (
    collections.Counter,
    collections.OrderedDict,
    collections.defaultdict,
    collections.deque,
    dict,
    list,
    set,
    bytearray,
)
# Exceptions of these packages skip a test or end a session.
FRAMEWORKS = ("unittest", "pytest", "_pytest", "pluggy", "doctest", "bdb", "runner")
UNNAMED_CLASSES = {kind.__name__: kind for kind in vars(types).values() if isinstance(kind, type)}


def as_text(value: Any) -> tuple[Any, ...]:
    return (str(value),)


def time_fields(value: Any) -> tuple[Any, ...]:
    zone = value.tzinfo
    if zone is not None and key_of(type(zone)) not in ARGUMENTS:
        offset = value.utcoffset()
        zone = None if offset is None else import_module("datetime").timezone(offset)
    return (value.hour, value.minute, value.second, value.microsecond, zone)


# For each immutable class, by its package and name, the function that returns the arguments of its constructor.
ARGUMENTS: dict[str, Callable[[Any], tuple[Any, ...]]] = {
    "builtins.complex": lambda value: (value.real, value.imag),
    "builtins.range": lambda value: (value.start, value.stop, value.step),
    "builtins.slice": lambda value: (value.start, value.stop, value.step),
    "builtins.ellipsis": lambda _: (),
    "builtins.NotImplementedType": lambda _: (),
    "builtins.dict_keys": tuple,
    "builtins.dict_items": tuple,
    "datetime.date": lambda value: (value.year, value.month, value.day),
    "datetime.datetime": lambda value: (value.year, value.month, value.day, *time_fields(value)),
    "datetime.time": time_fields,
    "datetime.timedelta": lambda value: (value.days, value.seconds, value.microseconds),
    "datetime.timezone": lambda value: value.__getinitargs__(),
    "decimal.Decimal": as_text,
    "fractions.Fraction": lambda value: (value.numerator, value.denominator),
    "re.Pattern": lambda value: (value.pattern, value.flags),
    "uuid.UUID": as_text,
    "zoneinfo.ZoneInfo": as_text,
    **{f"pathlib.{name}": as_text for name in ("PosixPath", "PurePosixPath", "PureWindowsPath")},
    **{f"ipaddress.IPv{version}{kind}": as_text for version in "46" for kind in ("Address", "Network", "Interface")},
}
# The constructors that are not the class itself.
CONSTRUCTORS: dict[str, Callable[..., Any]] = {
    "builtins.ellipsis": lambda: ...,
    "builtins.NotImplementedType": lambda: NotImplemented,
    "builtins.dict_keys": lambda *keys: dict.fromkeys(keys).keys(),
    "builtins.dict_items": lambda *items: dict(items).items(),
    "re.Pattern": lambda pattern, flags: import_module("re").compile(pattern, flags),
}


def package_of(value: Any) -> str:
    return str(getattr(value, "__module__", "")).partition(".")[0]


def key_of(kind: type) -> str:
    return f"{package_of(kind)}.{kind.__name__}"


def is_copied(key: str) -> bool:
    if key.startswith("pandas.") and "pandas.Index" not in ARGUMENTS:
        frames = import_module("runner.frames")
        ARGUMENTS.update(frames.ARGUMENTS)
        CONSTRUCTORS.update(frames.CONSTRUCTORS)
    return key in ARGUMENTS


def construct(key: str, arguments: list[Any]) -> Any:
    if not is_copied(key):
        raise ValueError(f"a {key} can't be copied")
    package, _, name = key.partition(".")
    constructor = CONSTRUCTORS.get(key) or getattr(import_module(package), name)
    return constructor(*arguments)


def find(module: str, name: str) -> Any:
    """Returns an object of a module that is already imported, or `None`. It runs no code of the module."""
    found: Any = sys.modules.get(module)
    for part in filter(None, name.split(".")):
        found = getattr(found, "__dict__", {}).get(part)
    return UNNAMED_CLASSES.get(name) if found is None and module == "builtins" else found


def is_harmless(kind: Any) -> bool:
    """Whether the tests may be given a class itself, although the solution has chosen it."""
    if not isinstance(kind, type) or package_of(kind) in FRAMEWORKS:
        return False
    if kind in (*IMMUTABLE, *CONTAINERS, bool, object, type, types.NoneType, BaseException, SystemExit):
        return True
    if key_of(kind) in (*ARGUMENTS, "asyncio.CancelledError"):
        return True
    return issubclass(kind, (Exception, enum.Enum))


def immutable_base(kind: type) -> Any:
    return next((base for base in IMMUTABLE if issubclass(kind, base)), None)


def as_data(value: Any) -> Any:
    """Returns the content of an object that compares like built-in data, or `NotImplemented`."""
    kind = type(value)
    if base := immutable_base(kind):
        return frozenset(value) if base is frozenset else base(*base.__getnewargs__(value))
    if isinstance(value, (collections.UserList, collections.UserString)):
        return value.data
    for container in CONTAINERS:
        if isinstance(value, container) and container is not collections.defaultdict:
            return container(dict(value.items()) if isinstance(value, dict) else value)  # type: ignore[call-arg]
    if isinstance(value, (Mapping, AbstractSet)):
        return dict(value) if isinstance(value, Mapping) else set(value)

    for key in map(key_of, kind.__mro__):
        if key in ARGUMENTS:
            return construct(key, list(ARGUMENTS[key](value)))
    return NotImplemented
