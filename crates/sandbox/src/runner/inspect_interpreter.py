"""Runs once, outside the sandbox. It says which files the interpreter needs, and compiles the runner.

Standard input has the runner's modules as JSON. The output is a line of JSON, followed by the compiled modules.
"""

import json
import marshal
import os
import sys

if sys.version_info < (3, 10):  # noqa: UP036
    sys.exit("the code reward needs Python 3.10 or later")

prefixes = tuple(os.path.join(os.path.realpath(prefix), "") for prefix in (sys.prefix, sys.base_prefix))
# Other entries are the user's own folders, which `pip install -e` has added.
module_path = [path for path in map(os.path.realpath, sys.path) if os.path.isdir(path) and path.startswith(prefixes)]
libraries = [os.path.join(prefix, name) for prefix in prefixes for name in ("lib", "lib64")]
executable = os.path.realpath(getattr(sys, "_base_executable", sys.executable))
about = {"executable": executable, "module_path": module_path, "libraries": libraries}
modules = [(name, compile(source, name, "exec")) for name, source in json.load(sys.stdin)]
sys.stdout.buffer.write(json.dumps(about).encode() + b"\n" + marshal.dumps(modules))
