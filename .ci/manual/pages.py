"""What the checks of the manual share: reading a page's blocks, and running commands as a reader would."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MARKER = r"<!-- *(?P<marker>file|not run) *:(?P<value>[^\n]*?)-->"
FENCED_BLOCK = r"^[ \t]*(?P<fence>`{3,})(?P<language>[^`\n]*)\n(?P<text>(?s:.*?))^[ \t]*(?P=fence)[ \t]*$"
# A marker without a block matches too, so that it can be reported.
BLOCK_OR_MARKER = re.compile(rf"(?:^[ \t]*{MARKER}\s*?\n)?{FENCED_BLOCK}|^[ \t]*<!-- *(?:file|not run)\b", re.MULTILINE)


class PageError(Exception):
    """A page is malformed, or its commands don't work."""


@dataclass(frozen=True)
class Block:
    page: Path
    # The line of the opening fence.
    line: int
    language: str
    text: str
    file_name: str | None
    skip_reason: str | None

    @property
    def place(self) -> str:
        return f"{self.page.name}:{self.line}"


def read_blocks(page: Path) -> list[Block]:
    source = page.read_text("utf-8")
    blocks = []
    for found in BLOCK_OR_MARKER.finditer(source):
        line = source.count("\n", 0, max(found.start(), found.start("fence"))) + 1
        value = (found["value"] or "").strip()
        if not found["fence"] or (found["marker"] and not value):
            raise PageError(
                f"{page.name}:{line}: write one `<!-- file: NAME -->` or `<!-- not run: REASON -->`, "
                "directly before a fenced block"
            )

        file_name = value if found["marker"] == "file" else None
        skip_reason = value if found["marker"] == "not run" else None
        text = textwrap.dedent(found["text"])
        blocks.append(Block(page, line, found["language"].strip(), text, file_name, skip_reason))
    return blocks


def code_blocks(page: Path, *languages: str) -> list[str]:
    return [block.text for block in read_blocks(page) if block.language in languages]


def find_tina() -> Path:
    tina = Path(os.environ.get("TINA") or ROOT / "target/debug/tina").resolve()
    if not tina.is_file():
        sys.exit(f"{tina} doesn't exist. Run `cargo build`, or set TINA to the path of the binary.")
    return tina


def prepare_folder(folder: Path, programs: dict[str, Path]) -> dict[str, str]:
    """Makes `folder` resemble a checkout, and returns an environment that has the programs on its PATH."""
    for name in ("deploy", "examples"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("runs", "__pycache__"))

    (folder / "bin").mkdir()
    for name, program in programs.items():
        (folder / "bin" / name).symlink_to(program)
    return os.environ | {"PATH": f"{folder / 'bin'}{os.pathsep}{os.environ['PATH']}"}


def kill_session(leader: subprocess.Popen[bytes]) -> None:
    """Kills a process that was started with `start_new_session`, and the jobs that it has left running."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader.pid, signal.SIGKILL)

    # Some jobs have a process group of their own, such as those under `timeout`.
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getsid(int(entry.name)) == leader.pid:
                os.kill(int(entry.name), signal.SIGKILL)
    leader.wait()


def print_logs(folder: Path) -> None:
    """Prints the ends of the logs of background jobs, which often explain a failure."""
    for log in sorted(folder.glob("*.log")):
        print(f"== {log.name}", *log.read_text("utf-8", "replace").splitlines()[-40:], sep="\n", flush=True)
