"""Runs Tina's modules for `python` rewards, which have no files on the user's machine.

The arguments are the name and the source of each module, in the order of their imports, and then the argument for the
last module's `main`.
"""

import os
import sys
from types import ModuleType

PR_SET_DUMPABLE = 4

# The policy's commands could otherwise read the user's keys in this process's variables.
if "TINA_HIDE_VARIABLES" in os.environ and sys.platform == "linux":
    import ctypes

    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0)

modules = []
while len(sys.argv) > 2:
    name, source = sys.argv.pop(1), sys.argv.pop(1)
    modules.append(ModuleType(name))
    sys.modules[name] = modules[-1]
    exec(compile(source, f"<{name}>", "exec"), vars(modules[-1]))  # noqa: S102

# The user's own modules may have the same names.
for module in modules:
    del sys.modules[module.__name__]
modules[-1].main()
