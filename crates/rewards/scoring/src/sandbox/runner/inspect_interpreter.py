"""Runs once, outside the sandbox. It says which files the interpreter needs, and compiles the runner.

Standard input has the runner's modules as JSON. The output is a line of JSON, followed by the compiled modules.
"""

import glob
import json
import marshal
import os
import site
import sys
import sysconfig

if sys.version_info < (3, 10):  # noqa: UP036
    sys.exit("the code reward needs Python 3.10 or later")


def shared_libraries(folder: str) -> "list[str]":
    """A folder of LD_LIBRARY_PATH may also be the user's project, of which only the libraries may be visible."""
    if any(part.startswith("lib") for part in folder.split(os.sep)[-2:]):
        return [folder]
    return glob.glob(os.path.join(glob.escape(folder), "*.so*"))


prefixes = [os.path.join(os.path.realpath(prefix), "") for prefix in (sys.prefix, sys.base_prefix)]
user_site = [os.path.join(os.path.realpath(site.getusersitepackages()), "")] if site.ENABLE_USER_SITE else []
# Other entries are the user's own folders, which `pip install -e` has added.
folders = [path for path in map(os.path.realpath, sys.path) if os.path.isdir(path)]
module_path = [path for path in folders if os.path.join(path, "").startswith((*prefixes, *user_site))]

library_path = [path for path in os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep) if os.path.isabs(path)]
library_path = [os.path.realpath(path) for path in library_path if os.path.isdir(path)]
files = [os.path.join(prefix, name) for prefix in prefixes for name in ("lib", "lib64")]
files += [path for folder in library_path for path in shared_libraries(folder)]
files += [path for path in (sysconfig.get_config_var("TZPATH") or "").split(os.pathsep) if os.path.isabs(path)]

executable = os.path.realpath(getattr(sys, "_base_executable", sys.executable))
about = {"executable": executable, "module_path": module_path, "library_path": library_path, "files": files}
modules = [(name, compile(source, name, "exec")) for name, source in json.load(sys.stdin)]
sys.stdout.buffer.write(json.dumps(about).encode() + b"\n" + marshal.dumps(modules))
