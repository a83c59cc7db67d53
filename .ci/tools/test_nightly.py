"""Runs a copy of `.ci/nightly`, in which the scripts of the parts only exit with a status."""

import csv
import shutil
import subprocess
from pathlib import Path

import pytest

CI = Path(__file__).parents[1]
PARTS = subprocess.check_output([CI / "nightly", "--list"], text=True).split()


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / ".ci"
    for name in ("tools", "integrations"):
        (folder / name).mkdir(parents=True)
    for name in ("nightly", "tools/nightly_results.py"):
        shutil.copy(CI / name, folder / name)
    for name, status in (("docs", 0), ("integrations/clients", 1), ("integrations/agents", 0)):
        (folder / name).write_text(f"#!/bin/sh\ncat >/dev/null\nexit {status}\n")
        (folder / name).chmod(0o755)

    rows = {part: "3600,2020-01-01" for part in PARTS} | {"docs": "5,2020-03-01", "clients": "5,2020-02-01"}
    del rows["agents"]
    lines = [f"{part},old,passed,{rest}\n" for part, rest in rows.items()]
    (folder / "nightly-results.csv").write_text("part,commit,result,seconds,ended\n" + "".join(lines))
    commit = "git init && git add . && git -c user.name=Test -c user.email=test@example.com commit -m first"
    subprocess.run(["sh", "-ec", commit], cwd=tmp_path, check=True)
    return folder


def nightly(folder, *arguments):
    return subprocess.run([folder / "nightly", *arguments], input="", capture_output=True, text=True, check=False)


def table(folder):
    return {row["part"]: row for row in csv.DictReader((folder / "nightly-results.csv").read_text().splitlines())}


def test_the_oldest_parts_that_fit_run_and_are_recorded(folder):
    done = nightly(folder, "--oldest", "10")
    assert done.returncode == 1
    assert [line[3:] for line in done.stdout.splitlines() if line.startswith("== ")] == ["agents", "clients", "docs"]
    assert "fuzz: not run" in done.stdout

    head = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=folder, text=True).strip()
    rows = table(folder)
    results = {part: row["result"] for part, row in rows.items() if row["commit"] == head}
    assert results == {"agents": "passed", "clients": "FAILED", "docs": "passed"}
    assert set(rows) == set(PARTS)


def test_a_quick_failure_keeps_the_longer_duration(folder):
    (folder / "nightly-results.csv").write_text(
        "part,commit,result,seconds,ended\nclients,old,passed,900,2020-01-01\ndocs,old,passed,900,2020-01-01\n"
    )
    nightly(folder, "clients", "docs")
    rows = table(folder)
    assert (rows["clients"]["result"], rows["clients"]["seconds"]) == ("FAILED", "900")
    assert int(rows["docs"]["seconds"]) < 900


def test_a_result_with_uncommitted_changes_says_so(folder):
    (folder / "integrations/clients").write_text("#!/bin/sh\n")
    assert nightly(folder, "clients").returncode == 0
    assert table(folder)["clients"]["commit"].endswith("-dirty")


@pytest.mark.parametrize("arguments", ["--oldest", "--oldest 0", "--oldest 1h", "--oldest 5 docs", "docs dogs"])
def test_bad_arguments_run_nothing(folder, arguments):
    done = nightly(folder, *arguments.split())
    assert (done.returncode, done.stdout) == (2, "")


def test_the_table_has_only_parts_that_exist():
    assert set(table(CI)) <= set(PARTS)
