"""Tests what `.ci/run` selects, for a change and for the workflow's jobs. Nothing is compiled."""

import os
import re
import shutil
import subprocess
from fnmatch import fnmatch
from pathlib import Path

import changed
import pytest
import yaml
from changed import ALL_TESTS, CLUSTER_TEST, ROOT, SOURCE_RULES, Plan, Workspace, make_plan, output


@pytest.fixture(scope="module")
def workspace() -> Workspace:
    return Workspace()


def test_an_edit_runs_the_tests_of_its_package_and_subject(workspace: Workspace) -> None:
    plan = make_plan({"crates/core/scheduler/src/dispatch.rs"}, workspace)
    tests = {CLUSTER_TEST, "cluster::pipelining::", "faults::simulation::", *SOURCE_RULES}
    assert plan == Plan({"tina-scheduler"}, tests, [], has_rust_changes=True)
    assert changed.target_options(plan, workspace) == ["--lib", "--test=main"]

    left = " ".join(changed.left_to_the_gate(plan, workspace))
    assert "tina-coordinator" in left and "tina-eval" in left and "tina-model" not in left


def test_one_command_builds_the_unit_and_integration_tests(workspace: Workspace) -> None:
    plan = make_plan({"crates/engine/model/src/decoder.rs"}, workspace)
    selection = ["--package=tina", "--package=tina-model", "--lib", "--test=main", "--test=model_integration"]
    assert changed.build_command(plan, workspace) == ["cargo", "test", "--no-run", *selection]
    assert changed.build_command(Plan(), workspace) is None


def test_a_file_runs_the_tests_that_read_it(workspace: Workspace) -> None:
    assert make_plan({"CONTRIBUTING.md"}, workspace) == Plan()
    assert make_plan({"docs/keys.md"}, workspace) == Plan({"tina-config"})
    assert make_plan({"README.md"}, workspace) == Plan(end_to_end={"gpu::documented_commands::"})
    assert "tina-prepare" in make_plan({"deploy/recipes/README.md"}, workspace).packages
    assert "tina-reward" in make_plan({"examples/rewards/sql.py"}, workspace).packages
    assert "runs::earlier_releases::" in make_plan({"tests/stored/new/config.toml"}, workspace).end_to_end


def test_a_file_belongs_to_the_innermost_package(workspace: Workspace) -> None:
    assert workspace.owner("proto/codegen/src/main.rs") == "tina-proto-codegen"
    assert workspace.owner("crates/engine/model-files/src/lib.rs") == "tina-model-files"


def test_the_lock_file_affects_everything(workspace: Workspace) -> None:
    plan = make_plan({"Cargo.lock"}, workspace)
    assert plan == Plan(set(workspace.packages), {ALL_TESTS}, [".ci/gate/deny"], has_rust_changes=True)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("tests/runs/fork.rs", "runs::fork::"),
        ("tests/runs/deleted.rs", "runs::"),
        ("tests/tinker/mod.rs", "tinker::"),
        ("tests/faults/simulation/world.rs", "faults::simulation::"),
        ("tests/tinker/api.txt", "tinker::"),
        ("tests/fixtures/bench.rs", ALL_TESTS),
    ],
)
def test_a_file_of_the_end_to_end_tests_selects_its_module(path: str, expected: str) -> None:
    assert changed.end_to_end_filters(path) == {expected}


def test_the_tables_name_only_tests_and_paths_that_exist() -> None:
    for name in [*changed.END_TO_END_TESTS, *SOURCE_RULES, CLUSTER_TEST]:
        module, _, function = name.rpartition("::")
        path = f"tests/{module.replace('::', '/')}.rs"
        assert changed.end_to_end_filters(path) == {f"{module}::"}
        assert not function or f"fn {function}" in (ROOT / path).read_text()

    files = output("git", "ls-files", "--cached", "--others", "--exclude-standard").splitlines()
    for glob in " ".join([*changed.END_TO_END_TESTS.values(), *changed.SCRIPTS.values()]).split():
        assert glob.startswith("*.") or any(fnmatch(file, glob) for file in files), glob


def builds(*selection: str) -> set[str]:
    tree = output("cargo", "tree", "--prefix=none", "--edges=normal,build,dev", "--format={p} {f}", *selection)
    return {line.removesuffix(" (*)") for line in tree.splitlines()}


def test_no_selection_gives_a_dependency_other_features(workspace: Workspace) -> None:
    whole = builds("--workspace")
    for name in workspace.packages:
        assert not builds(*changed.package_options([name])) - whole, name


def test_the_change_is_everything_since_the_branch_point(tmp_path: Path) -> None:
    history = """
        git init --initial-branch=main && git config user.name Test && git config user.email test@example.com
        for name in same edited moved; do echo $name >$name; done
        echo ignored >.gitignore && git add . && git commit -m first && git branch change
        touch only-on-main && git add . && git commit -m second
        git switch change && git mv moved renamed && git commit -m third
        echo more >>edited && touch 'new file' ignored
    """
    output("sh", "-ec", history, folder=tmp_path)
    assert changed.changed_paths("main", tmp_path) == {"edited", "moved", "renamed", "new file"}


def gate_commands(folder: Path, *arguments: str) -> set[str]:
    """Runs a copy of `.ci/run`, with programs that only record how they were called."""
    log = folder / "log"
    log.write_text("")
    scripts = output("git", "ls-files", "--cached", "--others", "--exclude-standard", ".ci").splitlines()
    for name in [*scripts, "bin/cargo", "bin/python3", "bin/bwrap", "target/debug/tina"]:
        program = folder / name
        program.parent.mkdir(parents=True, exist_ok=True)
        program.write_text(f'#!/bin/sh\necho "{name} $*" >>"{log}"\n')
        program.chmod(0o755)
    shutil.copy(ROOT / ".ci/run", folder / ".ci/run")

    environment = {**os.environ, "PATH": f"{folder}/bin:{os.environ['PATH']}"}
    subprocess.run([folder / ".ci/run", *arguments], check=True, env=environment)
    return set(re.sub(r"tmp\.\w+", "tmp", log.read_text()).splitlines())


def test_the_jobs_of_the_workflow_are_the_whole_gate(tmp_path: Path) -> None:
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    parts = workflow["jobs"]["linux"]["strategy"]["matrix"]["part"]
    whole = gate_commands(tmp_path)
    assert "bin/cargo test --workspace" in whole
    assert {command for part in parts for command in gate_commands(tmp_path, part)} == whole

    with pytest.raises(subprocess.CalledProcessError):
        gate_commands(tmp_path, "lint")
