"""Loads the solution, and gives the tests its names. It can't replace those that the tests rely on for comparing."""

from __future__ import annotations

import ast
import builtins
import collections
import contextlib
import math
import sys
import types
from importlib import import_module
from typing import Any

from . import program
from .analysis import Analysis
from .remote import Solution

# Tests use these without importing them, because the reference solution did.
TRUSTED = {name: getattr(collections, name) for name in ("Counter", "OrderedDict", "defaultdict", "deque")}
TRUSTED["inf"] = math.inf
TRUSTED_PACKAGES = {"pytest": "pytest", "numpy": "numpy", "np": "numpy", "pd": "pandas"}
# With these, the tests can use a name that appears only in a string.
DYNAMIC_LOOKUPS = {"eval", "exec", "globals", "locals"}
SOLUTION_MODULE = "solution"


def new_solution_module(names: Names) -> types.ModuleType:
    """Returns the module from which the tests import. Changing it changes the solution's own, as `mock.patch` does."""

    class SolutionModule(types.ModuleType):
        def __getattr__(self, name: str) -> Any:
            if name == "__all__":
                return list(names.provided)
            if name.startswith("__") or names.remote_module is None:
                raise AttributeError(f"the solution doesn't define {name}")
            return names.fetch(name)

        def __setattr__(self, name: str, value: Any) -> None:
            setattr(names.remote_module, name, value)

        def __delattr__(self, name: str) -> None:
            delattr(names.remote_module, name)

    return SolutionModule(SOLUTION_MODULE)


class Names:
    def __init__(self, remote: Solution, job: dict[str, Any], analysis: Analysis) -> None:
        self.remote, self.job, self.analysis, self.namespace = remote, job, analysis, remote.namespace
        self.helpers = program.joined(program.parse_blocks([job["prompt"]])[0])
        self.module_name = SOLUTION_MODULE
        self.remote_module: Any = None
        # The names that the solution must define, and the values that the tests have been given.
        self.wanted: set[str] = set()
        self.provided: dict[str, Any] = {}

    def prepare(self) -> None:
        """Defines the trusted names and the helpers of the prompt, and finds the names under test."""
        analysis = self.analysis
        self.namespace.update(TRUSTED)
        for name in analysis.qualifiers() & analysis.read - analysis.bound - analysis.entry_names:
            if name in sys.stdlib_module_names or name in TRUSTED_PACKAGES:
                self.namespace[name] = self._trusted_module(name)
        program.execute([program.ignoring_errors(helper) for helper in self.helpers], self.namespace)

        unbound = analysis.read - analysis.bound - self.namespace.keys() - {SOLUTION_MODULE}
        self.wanted = unbound - vars(builtins).keys() | analysis.entry_names | analysis.names_from(SOLUTION_MODULE)
        if SOLUTION_MODULE in analysis.read - analysis.bound - analysis.qualifiers():
            self.wanted.add(SOLUTION_MODULE)
        if self.job["has_contest_imports"]:
            self.wanted.add("Solution")

        self._find_module_name()
        if not self.wanted:
            # A problem may ask for a function that is named like a builtin, such as `sum`.
            self.wanted = unbound | analysis.read & TRUSTED.keys() - analysis.bound

    def _trusted_module(self, name: str) -> Any:
        """The attributes that the tests use tell `http` from `http.server`, and `datetime` from `datetime.datetime`."""
        module = import_module(TRUSTED_PACKAGES.get(name, name))
        for attribute in self.analysis.attributes_of(name):
            if hasattr(module, attribute):
                continue
            if hasattr(getattr(module, name, None), attribute):
                return getattr(module, name)
            with contextlib.suppress(ImportError):
                import_module(f"{module.__name__}.{attribute}")
        return getattr(module, name, module) if name in self.analysis.calls else module

    def all_from_solution(self) -> set[str]:
        """Returns the names through which the tests may use the solution."""
        imported = self.analysis.names_bound_by_importing(self.module_name)
        return {SOLUTION_MODULE, *self.wanted, *self.provided, *imported, *DYNAMIC_LOOKUPS}

    def _find_module_name(self) -> None:
        """If the tests have no other way to the solution, it is the one module they import that isn't installed."""
        missing = self.analysis.missing_modules()
        if len(missing) != 1 or SOLUTION_MODULE in missing:
            return
        [module] = missing
        names = self.analysis.names_from(module)
        if names and self.wanted <= names and module not in TRUSTED_PACKAGES.values():
            self.module_name = module
            self.wanted |= names

    def load(self) -> None:
        for name in self.wanted:
            self.namespace.pop(name, None)
        self._install_module()

        nodes = self.helpers + [one.node for one in self.analysis.setup + self.analysis.statements]
        classes = {node.name for node in nodes if isinstance(node, ast.ClassDef)} - self.wanted
        self.remote_module, defined, common = self.remote.request("load", self.job, self.wanted.copy(), classes.copy())
        self.remote.objects.common_classes = classes.intersection(common)

        # A name that the tests bind may be read before that, as in `add = memoize(add)`.
        optional = self.analysis.read & self.analysis.bound - self.analysis.definitions.keys()
        if self.analysis.read & DYNAMIC_LOOKUPS:
            optional = {name for name in defined if type(name) is str and not name.startswith("__")}
        optional -= self.namespace.keys() | vars(builtins).keys() | sys.stdlib_module_names | TRUSTED_PACKAGES.keys()
        imported = self.analysis.names_from(self.module_name)
        self.remote.effects.on_global = self._rebind
        for name in sorted((self.wanted | optional).intersection(defined)):
            if name not in imported:
                self.remote.effects.events.append(("watch_global", name))
            self.namespace[name] = self.provided[name] = self.fetch(name)

    def _rebind(self, name: str, value: Any) -> None:
        """Follows an assignment to a global variable of the solution, unless the tests assign to that name too.

        Otherwise a solution could set the tests' own counters and expected values.
        """
        if name in self.analysis.bound:
            return
        if name in self.provided and self.namespace.get(name) is self.provided[name]:
            self.namespace[name] = self.provided[name] = value

    def _install_module(self) -> None:
        module = sys.modules[SOLUTION_MODULE] = sys.modules[self.module_name] = new_solution_module(self)
        if SOLUTION_MODULE in self.analysis.qualifiers() and SOLUTION_MODULE not in self.wanted:
            self.namespace[SOLUTION_MODULE] = module

        package, _, name = self.module_name.rpartition(".")
        while package:
            parent = sys.modules[package] = types.ModuleType(package)
            setattr(parent, name, module)
            module = parent
            package, _, name = package.rpartition(".")

    def fetch(self, name: str) -> Any:
        value = self.remote.request("getattr", self.remote_module, name)
        # The tests' spelling decides what is a class, because the solution could make any function one.
        if name[0].isupper() and "_" not in name:
            self.remote.add_constructed(value)
        return value
