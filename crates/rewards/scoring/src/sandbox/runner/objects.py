"""Numbers the objects that aren't copied, and describes them to the other process, which builds a proxy for each."""

from __future__ import annotations

import enum
import itertools
import types
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from . import library, proxies

if TYPE_CHECKING:
    from .peer import Peer

Convert = Callable[[Any], Any]
NAMED = (type, types.FunctionType, types.BuiltinFunctionType)


def path_of(value: Any) -> list[str] | None:
    """Returns the module and the name under which an object can be imported."""
    if type(value) is types.ModuleType:
        return [value.__name__, ""]
    if type(value) is types.MethodDescriptorType:
        path = [value.__objclass__.__module__, value.__qualname__]
    elif issubclass(type(value), NAMED):
        path = [str(value.__module__), value.__qualname__]
    else:
        return None
    return path if library.find(*path) is value else None


def exception_arguments(error: BaseException) -> tuple[Any, ...]:
    if library.package_of(type(error)) != "builtins":
        return error.args
    if type(error).__name__.endswith("ExceptionGroup"):
        return (error.args[0], tuple(error.args[1]))
    # Unlike `args`, this includes the file name of an OSError.
    return tuple(error.__reduce__()[1])


def new_exception(kind: Any, arguments: tuple[Any, ...], attributes: dict[str, Any]) -> BaseException:
    """Only built-in constructors are called, because those of other classes may expect more than `args`."""
    try:
        is_builtin = not proxies.is_proxy(kind) and library.package_of(kind) == "builtins"
        error = kind(*arguments) if is_builtin else kind.__new__(kind, *arguments)
    except TypeError:
        error = kind.__new__(kind)
    error.args = error.args or arguments
    vars(error).update(attributes)
    return error


class Objects:
    def __init__(self, peer: Peer, first_number: int) -> None:
        self.peer, self.first_number = peer, first_number
        self.new_numbers = itertools.count(first_number, 2)
        # This process's own objects, and what stands for those of the other process.
        self.values: dict[int, Any] = {}
        self.numbers: dict[int, int] = {}
        # The class of the proxies for the instances of each class of the other process.
        self.proxy_classes: dict[int, type] = {}
        # The names of the classes that both the tests and the solution define. Their instances are copied.
        self.common_classes: set[str] = set()

    def number_of(self, value: Any) -> int | None:
        return self.numbers.get(id(value))

    def is_own(self, value: Any) -> bool:
        """Whether an object is one of this process that the other one has been given."""
        number = self.number_of(value)
        return number is not None and number % 2 == self.first_number

    def received(self, number: int) -> Any:
        value = self.values[number]
        self.peer.constructed.discard(id(value))
        return value

    def is_copied(self, value: Any) -> bool:
        kind = type(value)
        if kind.__name__ not in self.common_classes or self.peer.common_class(kind.__name__) is not kind:
            return False
        is_special = isinstance(value, (BaseException, enum.Enum, *library.IMMUTABLE, *library.CONTAINERS))
        return hasattr(value, "__dict__") and not is_special

    def new_copy(self, class_name: str) -> Any:
        return object.__new__(self.peer.common_class(class_name))

    def describe(self, value: Any, encode: Convert, descriptions: list[Any]) -> int:
        """Appends an object's description after those that it refers to, and returns its number."""
        if (number := self.number_of(value)) is not None:
            return number

        kind = type(value)
        if issubclass(kind, type):
            bases = [self.describe(base, encode, descriptions) for base in value.__bases__]
            fields = {"bases": bases, **proxies.describe_class(value)}
        else:
            fields = {"class": self.describe(kind, encode, descriptions), **self._content(value, encode)}

        number = next(self.new_numbers)
        self._add(number, value)
        descriptions.append({"number": number, "path": path_of(value), **fields})
        return number

    def _content(self, value: Any, encode: Convert) -> dict[str, Any]:
        kind = type(value)
        content: dict[str, Any] = {}
        if issubclass(kind, BaseException):
            # The message of a failed assertion may quote the expected value.
            is_secret = self.peer.is_guarded and issubclass(kind, AssertionError)
            content["arguments"] = encode(() if is_secret else exception_arguments(value))
            attributes = {name: one for name, one in vars(value).items() if one is not value}
            content["attributes"] = encode(() if is_secret else tuple(attributes.items()))
            content["cause"] = encode(None if value.__cause__ is value else value.__cause__)
        elif library.immutable_base(kind):
            content["data"] = encode(library.as_data(value))
        if issubclass(kind, enum.Enum):
            content["member"] = value.name
        if kind is types.CoroutineType:
            content["is_coroutine"] = True
        return content

    def add_described(self, description: dict[str, Any], decode: Convert) -> None:
        number = description["number"]
        if number in self.values or number % 2 == self.first_number:
            raise ValueError("an object has the number of another")

        value = self.peer.find_named(*description["path"]) if description["path"] else None
        if "bases" in description:
            self._add_class(description, value)
        else:
            self._add(number, self._new_instance(description, decode) if value is None else value)

    def _add_class(self, description: dict[str, Any], known: type | None) -> None:
        """A class that both processes know needs a proxy class too, for the instances that aren't copied."""
        number = description["number"]
        bases = [self._base_class(base) for base in description["bases"]]
        kind = self.proxy_classes[number] = proxies.new_class(self.peer, description, bases)
        self._add(number, kind)
        if known is None:
            self.peer.adopt_class(kind)
        else:
            self.values[number] = known

    def _base_class(self, number: int) -> type:
        """A proxy really inherits from exceptions and immutable types, so that `except` and C functions accept it."""
        known = self.values[number]
        if known is object or known in library.IMMUTABLE or issubclass(known, BaseException):
            return known
        return self.proxy_classes[number]

    def _new_instance(self, description: dict[str, Any], decode: Convert) -> Any:
        known = self.values[description["class"]]
        if "arguments" in description:
            error = new_exception(known, decode(description["arguments"]), dict(decode(description["attributes"])))
            error.__cause__ = decode(description["cause"])
            return error
        if not proxies.is_proxy(known) and description.get("member") in getattr(known, "__members__", ()):
            return known[description["member"]]
        if "is_coroutine" in description:
            return proxies.wait_for(self.peer, lambda: self.values[description["number"]])

        kind = self.proxy_classes[description["class"]]
        if base := library.immutable_base(kind):
            return base.__new__(kind, decode(description["data"]))
        return object.__new__(kind)

    def _add(self, number: int, value: Any) -> None:
        self.values[number] = value
        self.numbers.setdefault(id(value), number)
