"""Builds the proxies for the objects of the other process.

Each class has a proxy class with the same name, bases and special methods, so `isinstance`, `except`, `callable` and
operators work as they do on the original.

In the tests' process the proxies are guarded: an operator doesn't show the solution a value of the tests, which might
be the expected one, and the solution can't suppress a failed assertion.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any

from . import library

if TYPE_CHECKING:
    from .peer import Peer


def dunders(names: str, prefix: str = "") -> set[str]:
    return {f"__{prefix}{name}__" for name in names.split()}


OPERATORS = "add sub mul truediv floordiv mod pow matmul and or xor lshift rshift divmod"
ARITHMETIC = dunders(OPERATORS) | dunders(OPERATORS, "r") | dunders(OPERATORS, "i")
COMPARISONS = dunders("eq ne lt le gt ge")
TEXTS = dunders("str repr format dir")
SPECIAL_METHODS = (
    ARITHMETIC
    | COMPARISONS
    | TEXTS
    | dunders("call hash bool int float complex index bytes fspath neg pos abs invert round trunc floor ceil")
    | dunders("len iter next reversed contains getitem setitem delitem get set delete")
    | dunders("enter exit await aiter anext aenter aexit")
)
# Libraries look for other attributes with such names to let an object decide a comparison.
SPECIAL_ATTRIBUTES = dunders(
    "name qualname doc module dict slots wrapped defaults kwdefaults annotations members abstractmethods init self func"
)
# These modules call methods of a result with the expected value, as `assertSetEqual` calls `difference`.
COMPARING_MODULES = ("unittest.case", "_pytest.python_api", "numpy.", "pandas.")
MARKER_CLASSES = [["abc", "ABC"], ["enum", "Enum"], ["enum", "Flag"]]
IMMEDIATE_POLLS = 10
POLL_SECONDS = 0.001


class Link:
    """What a proxy class knows about its original."""

    def __init__(self, peer: Peer, description: dict[str, Any]) -> None:
        self.peer, self.path, self.fields = peer, description["path"], description["fields"]


def link_of(kind: type) -> Link:
    return type.__getattribute__(kind, "__link__")


def is_proxy(value: Any) -> bool:
    return type(value) is ProxyClass or type(type(value)) is ProxyClass


def is_forwarded(name: str) -> bool:
    return name in SPECIAL_ATTRIBUTES or not (name.startswith("__") and name.endswith("__"))


class ProxyClass(type):
    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], **keywords: Any) -> Any:
        """Creates a subclass of a proxy class in the other process, with proxies for its methods."""
        if not all(is_proxy(base) or base is object for base in bases):
            raise NotImplementedError(f"{name} inherits both from a class of the solution and from another one")
        cell = namespace.pop("__classcell__", None)
        namespace.pop("__classdictcell__", None)
        peer = link_of(next(filter(is_proxy, bases))).peer
        kind = peer.request("subclass", name, bases, namespace, keywords)
        if cell is not None:
            cell.cell_contents = kind
        return kind

    def __init__(cls, *_: Any, **__: Any) -> None:
        pass

    def mro(cls) -> list[type]:
        """Adds bases such as `Enum` for `issubclass`. Inheriting from them would bring in their metaclass."""
        order = [base for base in type.mro(cls) if is_proxy(base) or base.__module__ not in ("abc", "enum")]
        paths = [link_of(base).path for base in order[1:] if is_proxy(base)]
        markers = [library.find(*path) for path in paths if path in MARKER_CLASSES]
        return [*order[:-1], *filter(None, markers), object]

    def __call__(cls, /, *arguments: Any, **keywords: Any) -> Any:
        return link_of(cls).peer.call(cls, arguments, keywords)

    def __getattribute__(cls, name: str) -> Any:
        if name == "__dataclass_fields__":
            return dataclass_fields(cls)
        forwarded = ("__annotations__", "__match_args__", "__members__", "__slots__")
        if name.startswith(("__", "_abc_")) and name not in forwarded:
            return type.__getattribute__(cls, name)
        return link_of(cls).peer.request("getattr", cls, name)

    def __setattr__(cls, name: str, value: Any) -> None:
        link_of(cls).peer.request("setattr", cls, name, value)

    def __delattr__(cls, name: str) -> None:
        link_of(cls).peer.request("delattr", cls, name)

    def __eq__(cls, other: object) -> bool:
        """The proxy class for a library's class equals that class, as in `type(result) == Element`."""
        return cls is other or library_class(cls) is other is not None

    __hash__ = type.__hash__

    def __bool__(cls) -> bool:
        return True

    def __iter__(cls) -> Any:
        return link_of(cls).peer.request("special", cls, "__iter__")

    def __len__(cls) -> int:
        return link_of(cls).peer.request("special", cls, "__len__")

    def __getitem__(cls, key: Any) -> Any:
        return link_of(cls).peer.request("getitem", cls, key)


class Inherited:
    """A member of a proxy class. Only `super()` reaches it, because other lookups go to the other process."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __set_name__(self, owner: type, _: str) -> None:
        self.owner = owner

    def __get__(self, instance: Any, kind: type) -> Any:
        if instance is None and kind is self.owner:
            return self
        return link_of(self.owner).peer.request("inherited", self.owner, self.name, instance, kind)


def get_attribute(self: Any, name: str) -> Any:
    kind = type(self)
    peer = link_of(kind).peer
    if name == "__class__":
        return apparent_class(kind)
    if name == "__dataclass_fields__":
        return dataclass_fields(kind)
    if name in ("__code__", "__signature__") and peer.is_guarded and callable(self):
        return function_attribute(peer, self, name)

    base = library.immutable_base(kind)
    if base and name in vars(base) and name not in SPECIAL_METHODS and id(self) not in peer.constructed:
        return object.__getattribute__(self, name)
    if not is_forwarded(name):
        return object.__getattribute__(self, name)
    if peer.is_guarded and str(sys._getframe(1).f_globals.get("__name__")).startswith(COMPARING_MODULES):
        return getattr(data_of(peer, self), name)
    return peer.request("getattr", self, name)


def get_exception_attribute(self: Any, name: str) -> Any:
    if not is_forwarded(name):
        raise AttributeError(name)
    return link_of(type(self)).peer.request("getattr", self, name)


def library_class(kind: type) -> type | None:
    """Returns this process's own version of the class that a proxy class stands for."""
    path = link_of(kind).path if is_proxy(kind) else None
    known = library.find(*path) if path and path[0] not in ("solution", "__main__") else None
    return known if isinstance(known, type) and not is_proxy(known) else None


def apparent_class(kind: type) -> type:
    """Returns the library's class that `isinstance` should see besides the proxy class."""
    for base in kind.__mro__:
        known = library_class(base)
        if known and (base is kind or known in library.CONTAINERS):
            return known
    return kind


def dataclass_fields(kind: type) -> Any:
    """Returns what the functions of the module `dataclasses` read of a class."""
    names = link_of(kind).fields
    if names is None:
        raise AttributeError("__dataclass_fields__")
    similar = import_module("dataclasses").make_dataclass("Fields", names, init=False, repr=False, eq=False)
    return similar.__dataclass_fields__


def function_attribute(peer: Peer, function: Any, name: str) -> Any:
    """Returns what the module `inspect` reads of a function."""
    flags, parameters = peer.request("signature", function)
    if name == "__code__":
        return (lambda: None).__code__.replace(co_flags=flags)
    inspect = import_module("inspect")
    return inspect.Signature([inspect.Parameter(name, kind, **optional) for name, kind, optional in parameters])


def data_of(peer: Peer, proxy: Any) -> Any:
    data = peer.request("data", proxy)
    return NotImplemented if is_proxy(data) else data


def on_data(peer: Peer, proxy: Any, name: str, operands: tuple[Any, ...]) -> Any:
    """Applies an operator to the content of a proxy, without the solution's code."""
    base = library.immutable_base(type(proxy))
    data = library.as_data(proxy) if base else data_of(peer, proxy)
    method = getattr(type(data), name, None)
    if data is NotImplemented or method is None:
        return NotImplemented
    return getattr(operator, name)(data, *operands) if name in COMPARISONS else method(data, *operands)


def binary_method(peer: Peer, name: str) -> Callable[..., Any]:
    def method(self: Any, *operands: Any) -> Any:
        is_under_test = name in ARITHMETIC and id(self) in peer.constructed
        if peer.is_guarded and not is_under_test and not all(map(is_proxy, operands)):
            return on_data(peer, self, name, operands)
        result = peer.request("special", self, name, *operands)
        if is_under_test:
            peer.add_constructed(result)
        return result

    return method


def contains_method(peer: Peer, name: str) -> Callable[..., Any]:
    def method(self: Any, item: Any) -> Any:
        if not peer.is_guarded or id(self) in peer.constructed or is_proxy(item):
            return peer.request("special", self, name, item)
        found = on_data(peer, self, name, (item,))
        return any(own == item for own in self) if found is NotImplemented else found

    return method


def enter_method(peer: Peer, name: str) -> Callable[..., Any]:
    def method(self: Any) -> Any:
        is_under_test = id(self) in peer.constructed
        result = peer.request("special", self, name)
        if is_under_test and result is self:
            peer.add_constructed(self)
        return result

    return method


def exit_method(peer: Peer, name: str) -> Callable[..., Any]:
    async def without_result(awaitable: Any) -> None:
        await awaitable

    def method(self: Any, kind: Any, error: Any, _: Any) -> Any:
        may_suppress = peer.may_suppress(error, sys._getframe(1))
        result = peer.request("special", self, name, kind, error, None)
        if may_suppress:
            return result
        return without_result(result) if name == "__aexit__" else None

    return method


def special_method(peer: Peer, name: str) -> Callable[..., Any]:
    if name in ARITHMETIC or name in COMPARISONS:
        return binary_method(peer, name)
    if name == "__contains__":
        return contains_method(peer, name)
    if name == "__enter__":
        return enter_method(peer, name)
    if name in ("__exit__", "__aexit__"):
        return exit_method(peer, name)
    if name == "__call__":
        return lambda self, /, *arguments, **keywords: peer.call(self, arguments, keywords)
    if name == "__await__":
        return lambda self: wait_for(peer, lambda: self).__await__()
    return lambda self, *operands: peer.request("special", self, name, *operands)


async def wait_for(peer: Peer, find_awaitable: Callable[[], Any]) -> Any:
    """Awaits an object in the other process's event loop. Polling lets the tasks of both processes run concurrently."""
    asyncio = import_module("asyncio")
    task = peer.request("start", find_awaitable())
    polls = 0
    while not (outcome := peer.request("poll", task)):
        polls += 1
        pause = 0 if polls < IMMEDIATE_POLLS else POLL_SECONDS
        peer.count_waiting(pause)
        try:
            await asyncio.sleep(pause)
        except asyncio.CancelledError:
            peer.request("cancel", task)
    return outcome[0]


def describe_class(kind: type) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if base is not object and base not in library.IMMUTABLE:
            members.update(vars(base))
    special = [name for name in members if name in SPECIAL_METHODS and members[name] is not None]
    own = [name for name in vars(kind) if isinstance(name, str) and (name == "__init__" or not name.startswith("__"))]
    return {
        "name": kind.__name__,
        "doc": kind.__doc__ if type(kind.__doc__) is str else None,
        "special": special,
        "fields": list(members["__dataclass_fields__"]) if "__dataclass_fields__" in members else None,
        "members": own,
        "is_exception": issubclass(kind, BaseException),
    }


def new_class(peer: Peer, description: dict[str, Any], bases: list[type]) -> type:
    is_exception = description["is_exception"]
    if is_exception and peer.is_guarded and not any(issubclass(base, Exception) for base in bases):
        # Any other exception could pass the handlers of the tests, or interrupt their framework.
        bases = [Exception, *bases] if bases == [BaseException] else [Exception]

    namespace: dict[str, Any] = {"__link__": Link(peer, description), "__doc__": description["doc"]}
    namespace["__module__"] = "solution" if peer.is_guarded else "tests"
    special = SPECIAL_METHODS.intersection(description["special"]) | TEXTS
    if "__eq__" not in special:
        special -= {"__hash__"}
    if "__eq__" in special and "__ne__" not in special:
        namespace["__ne__"] = object.__ne__
    namespace.update({name: special_method(peer, name) for name in special})

    if is_exception:
        namespace["__getattr__"] = get_exception_attribute
    else:
        if not any(map(library.immutable_base, bases)):
            members = [name for name in description["members"] if name == "__init__" or not name.startswith("__")]
            namespace.update({name: Inherited(name) for name in members})
        namespace["__getattribute__"] = get_attribute
        namespace["__setattr__"] = lambda self, name, value: peer.request("setattr", self, name, value)
        namespace["__delattr__"] = lambda self, name: peer.request("delattr", self, name)
        namespace["__copy__"] = lambda self: peer.request("copy", self)
        namespace["__deepcopy__"] = lambda self, _: peer.request("deepcopy", self)
        namespace["__reduce_ex__"] = refuse_pickling
    return type.__new__(ProxyClass, description["name"], tuple(bases), namespace)


def refuse_pickling(self: Any, _: int) -> None:
    raise NotImplementedError(f"the solution's {type(self).__name__} is in another process, and can't be pickled")
