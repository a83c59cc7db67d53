"""Runs a copy of `.ci/manual/guides` on small pages, with a `tina` that only prints its arguments."""

import fcntl
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name in (".ci/manual", "docs", "deploy", "examples", "tmp"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("guides", "pages.py"):
        shutil.copy(Path(__file__).with_name(name), tmp_path / ".ci/manual")
    (tmp_path / "deploy/run.toml").write_text("original\n")
    (tmp_path / "tina").write_text('#!/bin/sh\necho "tina got $*"\n')
    (tmp_path / "tina").chmod(0o755)
    return tmp_path


def start(checkout: Path, *arguments: str) -> subprocess.Popen[str]:
    environment = os.environ | {"TINA": str(checkout / "tina"), "TMPDIR": str(checkout / "tmp")}
    command = [sys.executable, "-S", str(checkout / ".ci/manual/guides"), *arguments]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def check(checkout: Path, page: str, *options: str) -> tuple[int, str]:
    (checkout / "docs" / "page.md").write_text(page)
    process = start(checkout, "page", *options)
    output = process.communicate()[0]
    return process.returncode, output


def sh(commands: str) -> str:
    return f"```sh\n{commands}\n```\n"


def test_blocks_share_a_session_and_a_copy_of_the_checkout(checkout: Path) -> None:
    page = (
        sh("name=sums; cd deploy; echo edited >run.toml; cat; (exit 7) &")
        + "<!-- file: new/reward.sh -->\n\n  ```sh\n  exit 1\n  ```\n"
        + "<!-- not run: needs a GPU -->\n"
        + sh("false")
        + "```text\nfalse\n```\n"
        + sh('wait $! || tina up "$name" $? "$(cat ../deploy/new/reward.sh)"')
    )
    status, output = check(checkout, page, "--show-output")
    assert status == 0, output
    assert "tina got up sums 7 exit 1\n" in output
    assert "page.md:10: not run: needs a GPU" in output
    assert "page.md: passed in " in output
    assert (checkout / "deploy/run.toml").read_text() == "original\n"


@pytest.mark.parametrize("commands", ["false | cat\ntrue", "exit 0"])
def test_a_failure_names_its_block_and_ends_the_page(checkout: Path, commands: str) -> None:
    page = sh("tina first; echo reason >job.log") + sh(f"tina second\n{commands}") + sh(f"touch {checkout}/reached")
    status, output = check(checkout, page)
    assert status == 1
    assert "page.md:4: this block exited with" in output
    assert "tina got second" in output and "reason" in output and "tina got first" not in output
    assert not (checkout / "reached").exists()


def test_a_page_that_hangs_fails_at_its_deadline(checkout: Path) -> None:
    status, output = check(checkout, sh("sleep 1000"), "--timeout", "0.05")
    assert status == 1
    assert "page.md:1: the page's 0.05 s ran out" in output


@pytest.mark.parametrize("job_control", ["+m", "-m"] if sys.platform == "linux" else ["+m"])
def test_jobs_that_a_page_leaves_are_killed(checkout: Path, job_control: str) -> None:
    lock = checkout / "lock"
    os.mkfifo(lock)
    (checkout / "docs" / "page.md").write_text(sh(f"exec 3>{lock}; set {job_control}; sleep 1000 &"))
    process = start(checkout, "page")

    # The pipe ends only when the job, which has inherited it, is gone.
    assert lock.read_text() == ""
    assert "passed" in process.communicate()[0]


@pytest.mark.parametrize(
    ("page", "message"),
    [
        ("<!-- not run: slow -->\nText.\n" + sh("true"), "page.md:1: write one"),
        ("<!-- not run: -->\n" + sh("true"), "page.md:2: write one"),
        ("<!-- file: ../a -->\n" + sh("true"), "page.md:2: ../a is outside"),
        ("```bash\ntrue\n```\n", "page.md:1: only `sh` blocks"),
        (sh("tina status --coordinator 127.0.0.1:7461"), "page.md:1: another run may have port 7461"),
    ],
)
def test_a_malformed_page_is_refused(checkout: Path, page: str, message: str) -> None:
    status, output = check(checkout, page)
    assert status == 1
    assert message in output


def test_a_page_waits_for_its_port(checkout: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        (checkout / "docs" / "page.md").write_text(sh(f"tina show --listen 127.0.0.1:{port}"))
        with (checkout / f"tmp/tina-guides-{port}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            process = start(checkout, "page")
            assert process.stdout
            assert "waiting for another check" in process.stdout.readline()
        assert "waiting for another program" in process.stdout.readline()
    assert "passed" in process.communicate()[0]


def test_by_default_all_guides_and_integrations_run(checkout: Path) -> None:
    parts = {"Start": ["a"], "Guides": ["b", "local-cluster"], "Integrations": ["c"], "Reference": ["d"]}
    index = ""
    for part, names in parts.items():
        index += f"## {part}\n" + "".join(f"- [Title]({name}.md)\n" for name in names)
        for name in names:
            (checkout / f"docs/{name}.md").write_text(sh("false"))
    (checkout / "docs/README.md").write_text(index)

    process = start(checkout)
    assert "These pages failed: b.md, c.md\n" in process.communicate()[0]
    assert process.returncode == 1
