"""A reward program that calls a function with the signature of verl's `compute_score`.

Its one argument is JSON with the keys of a `python` reward.
"""

from __future__ import annotations

import asyncio
import importlib.util
import inspect
import json
import math
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any


def load_function(path: Path, name: str) -> Callable[..., Any]:
    # The file may import its neighbours, and the packages of the folder in which Tina was started.
    sys.path[:0] = [str(path.resolve().parent), os.getcwd()]
    spec = importlib.util.spec_from_file_location("custom_module", path)
    if spec is None or spec.loader is None:
        sys.exit(f"{path} is not a Python file")
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    function: Callable[..., Any] | None = getattr(module, name, None)
    if function is None:
        names = [own for own, value in vars(module).items() if inspect.isfunction(value)]
        sys.exit(f"{path} has no function {name}; set the reward's `function` to one of: {', '.join(names)}")
    return function


def arguments_of(request: dict[str, Any], with_prompt: bool) -> dict[str, Any]:
    row = request["row"] or {}
    arguments = {
        "data_source": row.get("data_source"),
        "solution_str": (request["prompt"] if with_prompt else "") + request["completion"],
        "ground_truth": request["gold"],
        "extra_info": row,
    }
    reward_model = row.get("reward_model")
    if isinstance(reward_model, str) and reward_model.startswith("{"):
        reward_model = json.loads(reward_model)
    if isinstance(reward_model, dict) and "ground_truth" in reward_model:
        arguments["ground_truth"] = reward_model["ground_truth"]
        arguments["extra_info"] = row.get("extra_info") or {}
    return arguments


def call(function: Callable[..., Any], arguments: dict[str, Any], kwargs: dict[str, Any]) -> Any:
    """Passes the arguments that the function has, because those for one task often take only two."""
    parameters = inspect.signature(function).parameters
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        arguments = {name: value for name, value in arguments.items() if name in parameters}
    result = function(**arguments, **kwargs)
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def finite_number(value: Any) -> float | None:
    """Converts Python's, NumPy's and PyTorch's scalars. A string is no metric, even if it has digits."""
    try:
        return float(value) if math.isfinite(value) else None
    except (TypeError, ValueError, OverflowError):
        return None


def response_to(result: Any) -> dict[str, Any]:
    metrics = {}
    if isinstance(result, dict):
        if "score" not in result:
            raise ValueError(f'the function returned a dict without "score": {result!r}')
        metrics = {str(name): finite_number(value) for name, value in result.items() if name != "score"}
        result = result["score"]
    elif isinstance(result, (tuple, list)):
        result = result[0]
    if result is None or not math.isfinite(result):
        return {"reward": None, "reason": f"the function returned {result}"}
    return {"reward": float(result), "metrics": metrics}


def main() -> None:
    keys = json.loads(sys.argv[1])
    # Whatever the function or its child processes print goes to the log, and they can't read requests.
    requests = os.fdopen(os.dup(0), encoding="utf-8")
    responses = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    function = load_function(Path(keys["path"]), keys["function"])
    has_worked = False
    for line in requests:
        request = json.loads(line)
        try:
            response = response_to(call(function, arguments_of(request, keys["with_prompt"]), keys["kwargs"]))
            has_worked = True
        except Exception as error:
            # A function that has never worked ends the run, which then shows the traceback.
            if not has_worked:
                raise
            traceback.print_exc()
            response = {"reward": None, "reason": f"the function raised {error!r}"}
        print(json.dumps({"id": request["id"], **response}), file=responses, flush=True)


if __name__ == "__main__":
    main()
