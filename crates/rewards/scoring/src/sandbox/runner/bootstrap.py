"""Starts the runner from its compiled modules on standard input, whose length is the only argument."""

import marshal
import posix
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

data = b""
while len(data) < int(sys.argv[1]):
    data += posix.read(0, int(sys.argv[1]) - len(data)) or sys.exit(1)
MODULES = {f"runner.{name}": code for name, code in marshal.loads(data)}


class Importer:
    """Imports the runner's modules on demand, because some of them need a test framework."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != "runner" and name not in MODULES:
            return None
        return ModuleSpec(name, self, is_package=name == "runner")  # type: ignore[arg-type]

    def create_module(self, _: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        exec(MODULES.get(module.__name__, ""), vars(module))  # noqa: S102


# The first entry is the working folder, to which the solution can write.
del sys.path[0]
del sys.argv[1:]
sys.meta_path.insert(0, Importer())
__import__("runner.main").main.main()
