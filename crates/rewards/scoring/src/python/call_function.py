"""A reward program that calls a Python function with the signature of verl or of TRL.

Its one argument is JSON with the keys of a `python` reward. It writes an empty line when it has imported the file.
Apart from the requests of any reward program, it answers `{"describe": true}` with the metrics `takes_batch` and
`lacks_prompt`.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import importlib.util
import inspect
import json
import math
import os
import platform
import re
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, TextIO

from pinned_sources import pin_imports, read_source, shared_start
from reward_signature import FINAL_ANSWER, VERL_ARGUMENTS, Signature
from reward_source import Source

if TYPE_CHECKING:
    Json = dict[str, Any]
    FailingBatches = dict[tuple[int, ...], BaseException]

FAILURES = (Exception, SystemExit, asyncio.CancelledError)
LOOP = asyncio.new_event_loop()


class ConfigError(Exception):
    """The reward's keys don't suit the file, so a traceback wouldn't help."""


def load_module(path: Path) -> ModuleType:
    """Imports the file under a name by which pickle and child processes find it again.

    It can import its neighbours, its own package, and the packages of the working directory.
    """
    share_event_loop()
    package_depth = next(at for at, folder in enumerate(path.parents) if not (folder / "__init__.py").exists())
    sys.path.insert(0, os.getcwd())
    sys.path.append(str(path.parents[package_depth]))

    tree = ast.parse(read_source(path), str(path))
    depth = max((node.level for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)), default=0)
    if depth > 0 and path.stem != "__init__":
        # Relative imports need the packages around the file.
        sys.path.append(str(path.parent))
        return importlib.import_module(importable_name(path, max(depth, package_depth)))
    if path.stem == "__init__" or is_name_taken(path):
        # A file such as verl's `math.py` must not hide the module of the same name.
        sys.path.append(str(path.parent))
        return run_file(path, importable_name(path, max(depth, 1)))
    sys.path.insert(0, str(path.parent))
    return run_file(path, importable_name(path, 0))


def importable_name(path: Path, depth: int) -> str:
    """Names the file together with `depth` of its folders, and puts the folder above those on the search path."""
    root = path.parents[min(depth, len(path.parents) - 1)]
    sys.path.append(str(root))
    parts = [part.replace(".", "_") for part in path.relative_to(root).with_suffix("").parts]
    return ".".join(part for part in parts if part != "__init__")


def run_file(path: Path, name: str) -> ModuleType:
    """Imports a file without the packages around it, which may need a whole training framework."""
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ConfigError("it is not a Python file")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def is_name_taken(path: Path) -> bool:
    """Whether importing the file's name gives another module, of the standard library or of a package."""
    if not path.stem.isidentifier():
        return False
    spec = importlib.util.find_spec(path.stem)
    return spec is not None and spec.origin is not None and Path(spec.origin).resolve() != path


def find_function(module: ModuleType, name: str) -> Callable[..., Any]:
    function: Callable[..., Any] | None = getattr(module, name, None)
    if not callable(function):
        names = [own for own in Source(Path(str(module.__file__))).bindings if callable(getattr(module, own, None))]
        raise ConfigError(f"it has no function {name}; set the reward's `function` to one of: {', '.join(names)}")
    return function


def build(factory: Callable[..., Any], name: str, kwargs: Json) -> Callable[..., Any] | None:
    """Returns the reward that a factory or a class makes of `kwargs`, or None if it is a reward itself."""
    signature = Signature(factory)
    is_class = inspect.isclass(factory)
    if not is_class and (signature.is_reward() or signature.is_opaque() or inspect.iscoroutinefunction(factory)):
        return None
    if missing := signature.missing(kwargs):
        raise ConfigError(needs(name, missing))

    try:
        result: Callable[..., Any] = factory(**kwargs)
    except FAILURES:
        # It may be a reward after all, which looks for the completion in its `**kwargs`.
        if not is_class and signature.accepts("solution_str"):
            return None
        raise
    if is_class and not callable(result):
        raise ConfigError(f"the instances of {name} can't be called; give one of their methods a top-level name")
    # A random reward needs no parameters either.
    return result if callable(result) else None


def needs(name: str, missing: list[str]) -> str:
    return (
        f"{name} needs {', '.join(missing)}, which Tina doesn't pass. Use the arguments of verl"
        f" ({', '.join(VERL_ARGUMENTS)}) or of TRL (completions, **kwargs), or set the reward's `kwargs`"
    )


def reads_messages(function: Callable[..., Any], source: Source) -> bool:
    """Looks at the reward's file, and at the function's own code if it was imported from another."""
    if source.reads_messages():
        return True
    inner = getattr(function, "func", function)
    module = sys.modules.get(getattr(inner, "__module__", ""))
    file = getattr(module, "__file__", None) or ""
    # A function that a factory made, or an instance, is found by the top-level name that defines it.
    name = getattr(inner, "__qualname__", type(inner).__qualname__).split(".")[0]
    return file.endswith(".py") and os.path.isfile(file) and Source(Path(file)).function_reads_messages(name)


def parsed(value: Any) -> Any:
    """Parses a list or an object that the dataset stores as text, in JSON or as pandas writes it to CSV."""
    if not isinstance(value, str) or not value.startswith(("{", "[{")):
        return value
    for parse in (json.loads, ast.literal_eval):
        with contextlib.suppress(ValueError, SyntaxError, TypeError, RecursionError):
            if isinstance(result := parse(value), (dict, list)):
                return result
    return value


def result_after(marker: str | None, reference: Any) -> Any:
    """Extracts the result of a worked answer, which verl does when it preprocesses a dataset."""
    if not marker or not isinstance(reference, str) or marker not in reference:
        return reference
    result = reference.rpartition(marker)[2].strip()
    return result.replace(",", "") if re.fullmatch(r"-?\d{1,3}(,\d{3})+(\.\d+)?", result) else result


def verl_arguments(request: Json, keys: Json) -> Json:
    row = request["row"] or {}
    own_info = parsed(row.get("extra_info"))
    # verl adds these for a completion of one turn. Its `num_turns` counts the prompt too.
    extra_info: Json = {"num_turns": 2, "rollout_reward_scores": {}, "turn_scores": [], "tool_rewards": []}
    if isinstance(own_info, dict):
        extra_info |= own_info
    arguments = {
        "data_source": row.get("data_source"),
        "solution_str": (request["prompt"] if keys["with_prompt"] else "") + request["completion"],
        "ground_truth": result_after(keys["ground_truth_after"], request["reference"]),
        "extra_info": extra_info | row,
    }
    reward_model = parsed(row.get("reward_model"))
    if isinstance(reward_model, dict) and "ground_truth" in reward_model:
        arguments["ground_truth"] = reward_model["ground_truth"]
        arguments["extra_info"] = extra_info if isinstance(own_info, dict) or not own_info else own_info
    return arguments


def finite_number(value: Any) -> float | None:
    """Converts Python's, NumPy's and PyTorch's scalars. A string is no metric, even if it has digits."""
    try:
        return float(value) if math.isfinite(value) else None
    except (TypeError, ValueError, OverflowError, RuntimeError):
        return None


def printable(text: str) -> str:
    """Replaces lone surrogates, which aren't valid in JSON."""
    return text.encode(errors="replace").decode()


def response_to(result: Any) -> Json:
    """Converts what the function returned for one completion. Numbers are metrics, and texts are the reason."""
    details: Json = {}
    if isinstance(result, dict):
        if "score" not in result:
            raise ValueError(f'the function returned a dict without "score": {result!r}')
        details = {str(name): value for name, value in result.items() if name != "score"}
        result = result["score"]
    elif isinstance(result, (tuple, list)):
        second = result[1] if len(result) > 1 else None
        details = second if isinstance(second, dict) else {"reason": second}
        result = result[0]

    texts = [f"{name}: {value}" for name, value in details.items() if name != "reason" and isinstance(value, str)]
    if details.get("reason") is not None:
        texts.insert(0, str(details["reason"]))
    metrics = {str(name): finite_number(value) for name, value in details.items()}
    try:
        reward = float(result) if result is not None and math.isfinite(result) else None
    except TypeError:
        raise TypeError(f"the function must return a number, but returned {result!r}") from None
    if reward is None and not texts:
        texts = [f"the function returned {result}"]
    return {"reward": reward, "reason": printable("; ".join(texts))[:1000] or None, "metrics": metrics}


def share_event_loop() -> None:
    """Semaphores and connections belong to one event loop, so the import and all calls share it."""
    asyncio.set_event_loop(LOOP)


class RewardFunction:
    def __init__(self, module: ModuleType, path: Path, keys: Json) -> None:
        self.path = path
        self.keys = keys
        self.source = Source(path)

        named = find_function(module, keys["function"])
        built = build(named, keys["function"], keys["kwargs"])
        self.function = named if built is None else built
        self.kwargs: Json = keys["kwargs"] if built is None else {}
        self.signature = Signature(self.function)

        self.is_trl = self.signature.is_trl()
        # `**kwargs` that are only handed on leave the code behind them to tell.
        if self.signature.is_opaque() and not self.is_trl:
            words = self.source.words(keys["function"])
            self.is_trl = "completions" in words and "solution_str" not in words
        self.takes_batch = self.is_trl or "solution_strs" in self.signature.parameters
        self.reads_messages = reads_messages(self.function, self.source)
        self.check_signature()

    def check_signature(self) -> None:
        """Fails if no request could supply the function's arguments. Those of a TRL function depend on the dataset."""
        if self.takes_batch:
            return
        name = self.keys["function"]
        if self.keys["per"] == "step":
            raise ConfigError(f'{name} scores one completion at a time; remove per = "step"')

        # A decorator may supply arguments itself, so only a call can tell what is missing.
        if self.signature.is_decorated:
            return
        known = {*VERL_ARGUMENTS, FINAL_ANSWER, self.signature.solution_parameter(), *self.kwargs}
        if missing := self.signature.missing(known):
            raise ConfigError(needs(name, missing))

    def expects_prompt(self) -> bool:
        """Early versions of verl passed the prompt too, so their functions look for the start of the model's turn."""
        return not self.is_trl and self.source.searches_for(self.keys["function"], self.keys["turn_markers"])

    def lacks_prompt(self) -> bool:
        return not self.keys["with_prompt"] and self.expects_prompt()

    def call(self, arguments: Json) -> Any:
        """Passes the arguments that the function has, because those for one task often take only two."""
        arguments = {name: value for name, value in arguments.items() if self.signature.accepts(name)}
        # A function that calls `asyncio.run` itself leaves the thread without an event loop.
        share_event_loop()
        result = self.function(**{**arguments, **self.kwargs})
        return LOOP.run_until_complete(result) if inspect.isawaitable(result) else result

    def wants_final_answer(self) -> bool:
        """The name may also be that of a setting with a default of its own."""
        parameter = self.signature.parameters.get(FINAL_ANSWER)
        return parameter is not None and parameter.default in (parameter.empty, None, "")

    def score_one(self, request: Json) -> Json:
        arguments = verl_arguments(request, self.keys)
        arguments[self.signature.solution_parameter()] = arguments.pop("solution_str")
        # verl has no such argument, so a function that hands its `**kwargs` on might not expect it.
        if self.wants_final_answer():
            arguments[FINAL_ANSWER] = request[FINAL_ANSWER]
        return response_to(self.call(arguments))

    def score_batch(self, requests: list[Json]) -> list[Json]:
        extras: list[Json] = [{} for _ in requests]
        if self.is_trl:
            arguments = self.trl_arguments(requests, extras)
        else:
            rows = [verl_arguments(request, self.keys) for request in requests]
            arguments = {f"{name}s": [row[name] for row in rows] for name in VERL_ARGUMENTS}

        results = self.call(arguments)
        if isinstance(results, (str, dict)) or not hasattr(results, "__iter__"):
            raise TypeError(f"the function must return a list with a reward for each completion, not {results!r}")
        responses = [response_to(result) for result in results]
        if len(responses) != len(requests):
            raise ValueError(f"the function returned {len(responses)} rewards for {len(requests)} completions")

        for at, response in enumerate(responses):
            logged = response_to({**extras[at], "score": 0})
            response["metrics"].update(logged["metrics"])
            response["reason"] = "; ".join(filter(None, [response["reason"], logged["reason"]])) or None
        return responses

    def trl_arguments(self, requests: list[Json], extras: list[Json]) -> Json:
        """Builds the arguments of TRL's `GRPOTrainer`. What the function logs is added to `extras`."""

        def log_extra(column: str, values: list[Any]) -> None:
            for at, value in enumerate(values[: len(extras)]):
                extras[at][column] = value

        def log_metric(name: str, value: float) -> None:
            log_extra(name, [value] * len(extras))

        rows = [dict.fromkeys(request.get("absent_fields", [])) | (request["row"] or {}) for request in requests]
        columns = {name: [row.get(name) for row in rows] for name in {name: None for row in rows for name in row}}
        for name in ("prompt", "completion"):
            columns.pop(name, None)
        pairs = [self.trl_prompt_and_completion(request) for request in requests]
        first = requests[0]
        steps_done = first["step"] if first["evaluation"] else first["step"] - 1
        return {
            **columns,
            "prompts": [prompt for prompt, _ in pairs],
            "completions": [completion for _, completion in pairs],
            "completion_ids": [request.get("token_ids") for request in requests],
            "trainer_state": SimpleNamespace(global_step=steps_done, max_steps=self.keys["steps"]),
            "log_extra": log_extra,
            "log_metric": log_metric,
        }

    def trl_prompt_and_completion(self, request: Json) -> tuple[Any, Any]:
        """Returns both as text, or both as lists of messages."""
        row = request["row"] or {}
        prompt = parsed(row.get("prompt", row.get(self.keys["question_field"], request["prompt"])))
        has_messages = isinstance(prompt, list)
        is_conversational = self.keys["conversational"]
        if is_conversational is None:
            # Only TRL has messages in `prompt`. ms-swift has them in other columns, and gives its rewards text.
            is_conversational = (has_messages and "prompt" in row) or self.reads_messages

        if not is_conversational:
            return (request["prompt"] if has_messages else prompt), request["completion"]
        if not has_messages:
            prompt = [{"role": "user", "content": prompt}]
        return prompt, [{"role": "assistant", "content": request["completion"]}]

    def respond(self, request: Json) -> Json:
        if "describe" in request:
            return {"reward": None, "metrics": {"takes_batch": self.takes_batch, "lacks_prompt": self.lacks_prompt()}}
        if "completions" not in request:
            return self.score_batch([request])[0] if self.takes_batch else self.score_one(request)
        responses = self.score_step(request["completions"])
        fields = {"rewards": "reward", "reasons": "reason", "metrics": "metrics", "errors": "error"}
        return {plural: [response.get(field) for response in responses] for plural, field in fields.items()}

    def score_step(self, requests: list[Json]) -> list[Json]:
        """If the function raises, it is called again without the completions that make it raise.

        A function that compares the completions of a group may need all of them. Then it loses whole groups.
        """
        try:
            return self.score_batch(requests)
        except FAILURES as error:
            first_error = error

        groups: dict[int, list[int]] = {}
        for at, request in enumerate(requests):
            groups.setdefault(request["group"], []).append(at)
        failing_groups = self.find_failing(requests, list(groups.values()))
        failing_alone = self.find_failing(requests, [[at] for group in failing_groups for at in group])

        for failing in (failing_alone, failing_groups):
            if responses := self.score_without(requests, list(groups.values()), failing):
                return responses
        raise first_error

    def find_failing(self, requests: list[Json], batches: list[list[int]]) -> FailingBatches:
        """Calls the function on each batch, which lists positions in `requests`."""
        failing: FailingBatches = {}
        for batch in batches:
            try:
                self.score_batch([requests[at] for at in batch])
            except FAILURES as error:
                failing[tuple(batch)] = error
        return failing

    def score_without(
        self, requests: list[Json], groups: list[list[int]], failing: FailingBatches
    ) -> list[Json] | None:
        """Returns None unless the failing batches, and nothing else, make the function raise."""
        left_out = {at for batch in failing for at in batch}
        if len(left_out) in (0, len(requests)):
            return None

        # A function may find its groups by position, so one that has lost a completion gets a call of its own.
        intact = sorted(at for group in groups if left_out.isdisjoint(group) for at in group)
        reduced = [[at for at in group if at not in left_out] for group in groups if not left_out.isdisjoint(group)]
        responses: dict[int, Json] = {}
        try:
            for call in filter(None, [intact, *reduced]):
                scored = self.score_batch([requests[at] for at in call])
                responses |= {at: scored[place] for place, at in enumerate(call)}
        except FAILURES:
            return None
        # If a batch works now, the cause was an outage, and the coordinator repeats the whole step.
        if len(self.find_failing(requests, [list(batch) for batch in failing])) < len(failing):
            return None

        reasons: dict[int, str] = {}
        for batch, error in failing.items():
            reasons |= dict.fromkeys(batch, self.explain(error))
        return [{"error": reasons[at]} if at in reasons else responses[at] for at in range(len(requests))]

    def explain(self, error: BaseException) -> str:
        return report(error, self.path) + self.hint(error)

    def hint(self, error: BaseException) -> str:
        if self.is_trl and "string indices" in str(error):
            return " (if the function expects completions as messages, set conversational = true)"
        if self.is_trl and "'list'" in str(error):
            return " (if the function expects completions as text, set conversational = false)"
        return ""


def report(error: BaseException, path: Path) -> str:
    """Logs the traceback. Returns the exception's text, with the last line of the user's file that it passed."""
    if isinstance(error, ConfigError):
        return str(error)
    print_traceback(error)
    # A syntax error from `eval` has no file.
    if isinstance(error, SyntaxError) and os.path.isfile(error.filename or ""):
        place = f"{Path(str(error.filename)).name}:{error.lineno}:{error.offset}"
        return printable(f"{type(error).__name__} at {place}: {error.msg} (Python {platform.python_version()})")
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == str(path)]
    place = f" at {path.name}:{frames[-1].lineno}" if frames else ""
    return printable(f"{type(error).__name__}{place}: {str(error)[:500]}")


def print_traceback(error: BaseException) -> None:
    """Omits the first frames, which are those of this program and of Python's import system."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith("<"):
        frames = frames.tb_next
    traceback.print_exception(type(error), error, frames)


def private_streams() -> tuple[TextIO, TextIO]:
    """Takes over standard input and output, so that whatever the file or its child processes print goes to the log."""
    requests = os.fdopen(os.dup(0), encoding="utf-8")
    responses = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    return requests, responses


def main() -> None:
    keys = json.loads(sys.argv[1])
    sys.argv = [keys["path"]]
    requests, responses = private_streams()

    def send(request: Json, response: Json) -> None:
        print(json.dumps({"id": request["id"], **response}), file=responses, flush=True)

    path = Path(keys["path"]).resolve()
    pin_imports(keys.get("kept_sources"))
    try:
        with shared_start(keys.get("pinned_sources")):
            function = RewardFunction(load_module(path), path, keys)
    except FAILURES as error:
        print(file=responses, flush=True)
        # The file may need a service that is down, so the next request gets a new process.
        if line := requests.readline():
            send(json.loads(line), {"error": f"{path.name} can't be loaded: {report(error, path)}"})
        return

    print(file=responses, flush=True)
    for line in requests:
        request = json.loads(line)
        try:
            response = function.respond(request)
        except FAILURES as error:
            response = {"error": function.explain(error)}
        send(request, response)
