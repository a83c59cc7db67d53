"""Starts the runner. The first line of standard input has the sources of its modules, as JSON."""

import ctypes
import json
import linecache
import os
import sys
import types

PR_SET_DUMPABLE = 4

# The policy's commands could otherwise read the user's keys in this process's variables.
if "TINA_HIDE_VARIABLES" in os.environ and sys.platform == "linux":
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0)
# With `-c`, Python would import the user's files from the working directory in place of packages.
sys.path[:] = [folder for folder in sys.path if folder]
# Libraries print to standard output, which must carry nothing but replies.
replies = os.fdopen(os.dup(1), "wb")
os.dup2(2, 1)
requests = os.fdopen(os.dup(0), "rb")
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)

package = sys.modules["runner"] = types.ModuleType("runner")
for name, source in json.loads(requests.readline()):
    module = sys.modules[f"runner.{name}"] = types.ModuleType(f"runner.{name}")
    module.__package__ = "runner"
    setattr(package, name, module)
    linecache.cache[f"runner/{name}.py"] = (len(source), None, source.splitlines(keepends=True), name)
    exec(compile(source, f"runner/{name}.py", "exec"), vars(module))  # noqa: S102
package.main.serve(requests, replies)
