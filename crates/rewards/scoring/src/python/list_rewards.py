"""Imports a reward file as a run does, and describes it in one line of JSON, for `tina init` and `tina check`.

Its one argument is JSON with the file's `path`, the `defaults` of a `python` reward's keys, and `rewards`. That is the
keys of the rewards to check, or null to find the file's reward functions.
"""

from __future__ import annotations

import ast
import inspect
import json
import os
import sys
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

from call_function import FAILURES, ConfigError, RewardFunction, load_module, private_streams, report
from reward_signature import REWARD_PARAMETERS, Signature
from reward_source import DEFINITIONS, Source, bindings, constants, names_read, top_level

if TYPE_CHECKING:
    Json = dict[str, Any]

DEFAULT_FUNCTION = "compute_score"


def is_reward(value: Any) -> bool:
    try:
        return callable(value) and not inspect.isclass(value) and Signature(value).is_reward()
    except FAILURES:
        # Built-in functions have no signature, and a lazy proxy may raise anything.
        return False


def has_reward_method(value: Any, names: list[str]) -> bool:
    return any(is_reward(getattr(value, name, None)) for name in names)


def is_reward_class(value: Any) -> bool:
    return inspect.isclass(value) and has_reward_method(value, ["__call__"])


class Selection:
    """Decides which of a file's names are its rewards, and why the others aren't."""

    def __init__(self, module: ModuleType, path: Path, defaults: Json) -> None:
        self.module = module
        self.path = path
        self.defaults = defaults
        self.source = Source(path)
        self.values = dict(vars(module))
        self.chosen: dict[str, RewardFunction] = {}
        self.left_out: dict[str, str] = {}

        self.candidates = [name for name in self.values if self.is_candidate(name)]
        for name in self.candidates:
            self.consider(name)
        self.drop_helpers()
        self.keep_one_convention()
        self.explain_others()

    def is_candidate(self, name: str) -> bool:
        value = self.values[name]
        if is_reward(value) or (name == DEFAULT_FUNCTION and callable(value)):
            return True
        return name in self.source.bindings and (is_reward_class(value) or self.is_factory(name))

    def is_factory(self, name: str) -> bool:
        """Decides without a call, because another function without parameters may start a whole training."""
        definition = self.source.bindings[name][-1]
        if not isinstance(definition, ast.FunctionDef):
            return False
        local = bindings(definition)
        results = [statement.value for statement in top_level(definition) if isinstance(statement, ast.Return)]
        return any(self.makes_reward(result, local) for result in results)

    def makes_reward(self, node: ast.AST | None, local: dict[str, list[ast.stmt]]) -> bool:
        if isinstance(node, ast.Name) and node.id in local:
            others = {name: statements for name, statements in local.items() if name != node.id}
            return any(self.makes_reward(statement, others) for statement in local[node.id])
        if isinstance(node, ast.Name):
            return is_reward(self.values.get(node.id))
        if isinstance(node, ast.Assign):
            return self.makes_reward(node.value, local)
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
            return any(parameter.arg in REWARD_PARAMETERS for parameter in node.args.args + node.args.kwonlyargs)
        if not isinstance(node, ast.Call):
            return False

        callee = getattr(node.func, "id", None) or getattr(node.func, "attr", "")
        if callee in ("partial", "update_wrapper") and node.args:
            return self.makes_reward(node.args[0], local)
        return is_reward_class(self.values.get(callee))

    def consider(self, name: str) -> None:
        value = self.values[name]
        products = [other for other in self.candidates if name in self.source.made_from(other) and not other.startswith("_")]
        if products:
            self.left_out[name] = f"part of {products[0]}"
        elif name.startswith("_"):
            self.left_out[name] = "private"
        elif inspect.isclass(value) and type.__subclasses__(value):
            self.left_out[name] = "a base class"
        elif not is_reward(value) and name != DEFAULT_FUNCTION and (missing := Signature(value).missing([])):
            self.left_out[name] = f"a factory that needs {', '.join(missing)} in the reward's `kwargs`"
        else:
            try:
                self.chosen[name] = RewardFunction(self.module, self.path, {**self.defaults, "function": name})
            except ConfigError as error:
                self.left_out[name] = str(error)
            except FAILURES as error:
                self.left_out[name] = f"calling it raises {report(error, self.path)}"

    def user_of(self, name: str) -> str | None:
        """Returns a reward that uses the name. One that is left out counts too, because its parts aren't rewards."""
        return next((other for other in [*self.chosen, *self.candidates] if name in self.source.uses(other)), None)

    def drop_helpers(self) -> None:
        trl_functions = [name for name, function in self.chosen.items() if function.is_trl]
        for name in list(self.chosen):
            user = self.user_of(name)
            if name == DEFAULT_FUNCTION:
                # verl's files often add a variant for batches.
                user = next((other for other in trl_functions if name in self.source.uses(other)), None)
            elif name in trl_functions and name in self.source.bindings and is_reward(self.values[name]):
                # Both count if one TRL function calls another, as a length penalty asks for the accuracy.
                is_part_of_verl_reward = user not in trl_functions and user in [*self.chosen, DEFAULT_FUNCTION]
                user = user if is_part_of_verl_reward else None
            if user is not None:
                del self.chosen[name]
                self.left_out[name] = f"a helper of {user}"

    def keep_one_convention(self) -> None:
        """TRL adds up all functions, whereas verl calls one."""
        kept = [name for name, function in self.chosen.items() if function.is_trl]
        reason = "verl's signature, but the file has functions for TRL"
        if DEFAULT_FUNCTION in self.chosen:
            kept, reason = [DEFAULT_FUNCTION], f"the file has {DEFAULT_FUNCTION}, which is a whole reward"
        elif not kept and len(self.chosen) == 1:
            return
        elif not kept:
            reason = "verl's signature, so only one of them can be the reward's `function`"

        for name in [name for name in self.chosen if name not in kept]:
            del self.chosen[name]
            self.left_out[name] = reason

    def explain_others(self) -> None:
        for name, value in self.values.items():
            if name in self.candidates or name.startswith("_") or name not in self.source.bindings:
                continue
            user = self.user_of(name)
            is_defined_here = getattr(value, "__module__", None) == self.module.__name__
            if user is None and self.has_unnamed_rewards(value, is_defined_here):
                self.left_out[name] = "it holds reward functions, each of which needs a top-level name"
            elif inspect.isfunction(value) and is_defined_here:
                self.left_out[name] = f"a helper of {user}" if user else "no parameter such as completions or solution_str"

    def has_unnamed_rewards(self, value: Any, is_defined_here: bool) -> bool:
        if isinstance(value, (list, tuple, dict)):
            items = value.values() if isinstance(value, dict) else value
            return any(is_reward(item) and not any(item is named for named in self.values.values()) for item in items)
        kind = value if inspect.isclass(value) else type(value)
        return is_defined_here and has_reward_method(kind, [name for name in vars(kind) if not name.startswith("_")])

    def arguments_read(self, name: str) -> list[str]:
        """Returns the parameters that a reward uses, and the strings that may be keys of its `**kwargs`."""
        signature = self.chosen[name].signature
        parameters = set(signature.parameters)
        # The code of an imported function isn't in this file, so all its parameters count.
        definitions = [node for node in self.source.bindings.get(name, []) if isinstance(node, DEFINITIONS)]
        if definitions:
            parameters &= names_read(definitions)
        strings = [*signature.constants, *constants(definitions)]
        return sorted(parameters | {text for text in strings if isinstance(text, str) and text.isidentifier()})

    def to_json(self) -> Json:
        functions = [
            {
                "name": name,
                "is_trl": function.is_trl,
                "expects_prompt": function.expects_prompt(),
                "reads": self.arguments_read(name),
            }
            for name, function in self.chosen.items()
        ]
        left_out = [{"name": name, "reason": self.left_out[name]} for name in self.values if name in self.left_out]
        return {"functions": functions, "left_out": left_out}


def check(module: ModuleType, path: Path, keys: Json) -> Json:
    try:
        function = RewardFunction(module, path, keys)
    except FAILURES as error:
        return {"failure": failure(error, path)}
    return {"lacks_prompt": function.lacks_prompt()}


def failure(error: BaseException, path: Path) -> Json:
    """A mistake is in the file or the config. Any other failure may be due to this machine."""
    kind = "other"
    # A package that the file imports may only be too new for this machine's Python.
    if isinstance(error, ConfigError) or (isinstance(error, SyntaxError) and error.filename == str(path)):
        kind = "mistake"
    elif isinstance(error, ImportError):
        kind = "import"
    return {"kind": kind, "message": report(error, path)}


def describe(request: Json) -> Json:
    path = Path(request["path"]).resolve()
    try:
        module = load_module(path)
        if request["rewards"] is None:
            return Selection(module, path, request["defaults"]).to_json()
    except FAILURES as error:
        return {"failure": failure(error, path)}
    return {"checked": [check(module, path, keys) for keys in request["rewards"]]}


def main() -> None:
    request = json.loads(sys.argv[1])
    sys.argv = [request["path"]]
    # A command that only looks at the file leaves no `__pycache__` next to it.
    sys.dont_write_bytecode = True
    _, responses = private_streams()
    print(json.dumps(describe(request)), file=responses, flush=True)
    # The file may have started threads that never end.
    os._exit(0)
