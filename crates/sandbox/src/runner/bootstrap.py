"""Starts the runner from its compiled modules on standard input, whose length is the only argument."""

import gc
import marshal
import posix
import sys

gc.disable()
data = b""
while len(data) < int(sys.argv[1]):
    data += posix.read(0, int(sys.argv[1]) - len(data)) or sys.exit(1)
package = sys.modules["runner"] = type(sys)("runner")
for name, code in marshal.loads(data):
    module = sys.modules[f"runner.{name}"] = type(sys)(f"runner.{name}")
    module.__package__ = "runner"
    setattr(package, name, module)
    exec(code, vars(module))  # noqa: S102
del sys.argv[1:]
package.main.main()
