"""Formats, lints and tests what a change can affect. Start it as `.ci/run --changed`.

A changed package gets clippy and its own quick tests. The packages between it and the binary are compiled and linted,
and the end-to-end tests of its subject run. The last lines say what is left to the whole gate.
"""

import argparse
import json
import os
import posixpath
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = "tina"

# These decide how every package is built or linted.
WORKSPACE_FILES = {"Cargo.toml", "Cargo.lock", "clippy.toml", ".cargo/config.toml"}
# An empty filter selects every test.
ALL_TESTS = ""
SOURCE_RULES = {"layers::", "style::"}
CLUSTER_TEST = "cluster::training::a_cluster_trains"

# Filters for tests/main.rs, with the paths whose subject they test.
END_TO_END_TESTS = {
    "cluster::": "coordinator/* crates/runs/prepare/* learner/* rollout-worker/*",
    "cluster::pipelining::": "crates/core/scheduler/* crates/core/sampler/*",
    "commands::check::": "cli/* crates/commands/forecast/*",
    "commands::eval::": "crates/commands/eval/* crates/commands/forecast/*",
    "commands::export::": "crates/commands/export/*",
    "commands::improve::": "cli/*improve* crates/commands/improve/*",
    "commands::init::": "cli/*init* crates/datasets/detect/*",
    "commands::monitoring::": "proto/* crates/commands/dashboard/* crates/runs/metrics/* crates/runs/results/*",
    "commands::reward::": "crates/rewards/reward/* crates/rewards/verifier/* crates/rewards/scoring/*",
    "commands::serve::": "crates/commands/serve/*",
    "commands::sweep::": "crates/commands/sweep/*",
    "data::tasks::": "crates/datasets/data/*",
    "faults::simulation::": "crates/core/scheduler/*",
    "gpu::documented_commands::": "deploy/*.toml",
    "gpu::self_test::": "crates/engine/model/src/cuda/* tests/gpu-emulator/src/*",
    "rewards::": "crates/rewards/scoring/*",
    "rewards::environments::": "crates/core/environment/*",
    "runs::earlier_releases::": "crates/runs/config/* crates/datasets/data/* crates/runs/run/*",
    "runs::early_stopping::": "crates/core/scheduler/src/stop_policy/*",
    "runs::fork::": "crates/runs/prepare/*",
    "runs::replay::": "crates/core/batch/* crates/runs/config/src/sections.rs learner/src/replay.rs",
    "runs::remote_store::": "crates/runs/run-store/*",
    "security::": "crates/support/net/*",
    "tinker::": "crates/commands/tinker/*",
    "training::exploration::": "crates/core/batch/*",
    "training::reasoning::": "crates/text/chat/* crates/text/reply/*",
    "training::remote_teacher::": "crates/support/http-client/src/openai* crates/commands/serve/*logprobs* learner/src/algorithm/teacher*",
    "trl_replay::": "crates/core/trainer/*",
}

CHECK_REFERENCES = ".ci/manual/references --check"
# Other checks, with the paths that they read.
SCRIPTS = {
    ".ci/gate/scripts": "*.py *.js *.mjs *.cjs *.ipynb pyproject.toml .ci/*",
    ".ci/kernels --check": "*.cu *.cuh *.ptx .ci/kernels",
    ".ci/gate/deny": "*Cargo.toml Cargo.lock deny.toml .ci/gate/deny",
    CHECK_REFERENCES: "cli/* docs/commands.md .ci/manual/references",
    ".ci/python": "python/* bench/figures/* bench/gpu/* bench/results/* .ci/* .github/workflows/ci.yml",
    ".ci/torch": "crates/engine/torch/* crates/engine/model/src/torch/* python/tests/with_torch/* tests/*/torch.rs .ci/torch "
    ".ci/tools/requirements/torch.txt .ci/pytorch/*preloaded_torch.py .ci/pytorch/architectures.py",
}
LINUX_SCRIPTS = {".ci/gate/scripts", ".ci/kernels --check", ".ci/torch"}


@dataclass
class Package:
    folder: str
    # The packages of the workspace that this one or its tests use.
    dependencies: set[str]
    # Cargo's options for the targets that have tests, such as `--lib`.
    targets: set[str]


@dataclass
class Plan:
    # The packages whose own tests run.
    packages: set[str] = field(default_factory=set)
    end_to_end: set[str] = field(default_factory=set)
    scripts: list[str] = field(default_factory=list)
    has_rust_changes: bool = False


def output(*command: str, folder: Path = ROOT) -> str:
    return subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout


def changed_paths(base: str, folder: Path = ROOT) -> set[str]:
    """Includes uncommitted and untracked files, and both names of a moved file."""
    start = output("git", "merge-base", base, "HEAD", folder=folder).strip()
    tracked = output("git", "diff", "-z", "--name-only", "--no-renames", start, folder=folder)
    untracked = output("git", "ls-files", "-z", "--others", "--exclude-standard", folder=folder)
    return set((tracked + untracked).split("\0")) - {""}


def is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder + "/")


def read_packages() -> dict[str, Package]:
    packages = {}
    for package in json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))["packages"]:
        targets = set()
        for target in package["targets"]:
            kind = target["kind"][0]
            if target["test"]:
                targets.add("--lib" if kind.endswith("lib") else f"--{kind}={target['name']}")

        folder = Path(package["manifest_path"]).parent.relative_to(ROOT).as_posix()
        dependencies = {dependency["name"] for dependency in package["dependencies"] if "path" in dependency}
        packages[package["name"]] = Package(folder, dependencies, targets)
    return packages


class Workspace:
    def __init__(self) -> None:
        self.packages = read_packages()
        # Rust code names the files that it includes or reads, such as pages of the docs, by relative paths.
        self.inputs: list[tuple[str, str]] = []
        for line in output("git", "grep", "--untracked", "-zF", "../", "--", "*.rs").splitlines():
            source, *_, code = line.split("\0")
            for relative in re.findall(r'"(?:\{\})?/?((?:\.\./)+\w[\w./-]*)', code):
                for start in (posixpath.dirname(source), self.packages[self.owner(source) or BINARY].folder):
                    self.inputs.append((source, posixpath.normpath(f"{start}/{relative}")))

    def owner(self, path: str) -> str | None:
        names = [name for name, package in self.packages.items() if is_within(path, package.folder)]
        return max(names, key=lambda name: len(self.packages[name].folder), default=None)

    def readers(self, paths: set[str]) -> set[str]:
        return {source for source, read in self.inputs if any(is_within(path, read) for path in paths)}

    def with_dependents(self, names: set[str]) -> set[str]:
        users = {name for name, package in self.packages.items() if package.dependencies & names}
        return names if users <= names else self.with_dependents(names | users)


def matching(table: dict[str, str], paths: set[str]) -> list[str]:
    return [key for key, globs in table.items() if any(fnmatch(path, glob) for glob in globs.split() for path in paths)]


def end_to_end_filters(path: str) -> set[str]:
    """Selects the innermost module of tests/main.rs that has both `path` and tests."""
    if path == "tests/main.rs" or is_within(path, "tests/fixtures"):
        return {ALL_TESTS}

    parts = path.removesuffix(".rs").removesuffix("/mod").split("/")[1:]
    while parts:
        module = ROOT.joinpath("tests", *parts)
        sources = [Path(f"{module}.rs"), *module.glob("**/*.rs")]
        if any(source.is_file() and re.search(r"#\[(tokio::)?test", source.read_text()) for source in sources):
            return {"::".join(parts) + "::"}
        parts.pop()
    return set()


def make_plan(paths: set[str], workspace: Workspace) -> Plan:
    code = {path for path in paths if not path.endswith(".md")}
    plan = Plan(end_to_end=set(matching(END_TO_END_TESTS, code)), scripts=matching(SCRIPTS, paths))
    if paths & WORKSPACE_FILES:
        return Plan(set(workspace.packages), {ALL_TESTS}, plan.scripts, has_rust_changes=True)

    for path in code | workspace.readers(paths):
        if owner := workspace.owner(path):
            plan.packages.add(owner)
        elif is_within(path, "tests"):
            plan.end_to_end |= end_to_end_filters(path)

    # The forecast's tests compare its formulas with the kernels that are launched.
    if any(is_within(path, "crates/engine/model/src/cuda") for path in code):
        plan.packages.add("tina-forecast")

    edited_packages = {owner for path in code if (owner := workspace.owner(path))}
    if BINARY in workspace.with_dependents(edited_packages):
        plan.end_to_end.add(CLUSTER_TEST)
    plan.has_rust_changes = any(path.endswith((".rs", "Cargo.toml")) for path in paths)
    if plan.has_rust_changes:
        plan.end_to_end |= SOURCE_RULES
    return plan


def package_options(names: Iterable[str]) -> list[str]:
    """Always selects the binary, because without it dependencies would get fewer features and be compiled again."""
    return [f"--package={name}" for name in sorted({BINARY, *names})]


def target_options(plan: Plan, workspace: Workspace) -> list[str]:
    targets = {target for name in plan.packages for target in workspace.packages[name].targets}
    # Cargo builds the binary for the end-to-end tests.
    if plan.end_to_end or "tina-bench" in plan.packages or CHECK_REFERENCES in plan.scripts:
        targets.add("--test=main")
    return sorted(targets)


def build_command(plan: Plan, workspace: Workspace) -> list[str] | None:
    targets = target_options(plan, workspace)
    if not targets:
        return None
    return ["cargo", "test", "--no-run", *package_options(plan.packages), *targets]


def step(*command: str, folder: Path = ROOT) -> None:
    print(f"\n== {shlex.join(command)}", flush=True)
    start = time.monotonic()
    subprocess.run(command, cwd=folder, check=True, env={**os.environ, "TINA_NO_SKIP": "1"})
    print(f"{time.monotonic() - start:.0f} s", flush=True)


def run_tests(build: list[str], plan: Plan) -> None:
    """Starts the executables itself, because cargo would give the same filters to all of them."""
    step(*build)

    for line in output(*build, "--quiet", "--message-format=json").splitlines():
        artifact = json.loads(line)
        if not artifact.get("executable") or not artifact["profile"]["test"]:
            continue
        folder = Path(artifact["manifest_path"]).parent
        if Path(artifact["target"]["src_path"]).resolve() != ROOT / "tests/main.rs":
            step(artifact["executable"], "--quiet", folder=folder)
        elif plan.end_to_end:
            step(artifact["executable"], "--quiet", *sorted(plan.end_to_end), folder=folder)


def run(plan: Plan, workspace: Workspace) -> None:
    step("cargo", "fmt", "--all", "--check")
    # Any file can mention a page or be the target of a link.
    step(".ci/docs", "--links")
    step("python3", "bench/figures/render.py", "--check")
    if plan.has_rust_changes:
        selection = [*package_options(plan.packages), "--all-targets", "--all-features"]
        step("cargo", "clippy", *selection, "--", "-D", "warnings")
    if build := build_command(plan, workspace):
        run_tests(build, plan)

    for script in plan.scripts:
        if script in LINUX_SCRIPTS and sys.platform != "linux":
            print(f"\nSKIPPED: needs Linux: {script}")
        else:
            step(*script.split())


def left_to_the_gate(plan: Plan, workspace: Workspace) -> list[str]:
    left = ["the slow tests, rustdoc, the doctests and the quickstart"]
    if ALL_TESTS not in plan.end_to_end:
        left.append("the other end-to-end tests")
    dependents = workspace.with_dependents(plan.packages) - plan.packages
    if plan.has_rust_changes and dependents:
        left.append("the tests of dependent packages: " + ", ".join(sorted(dependents)))
    if scripts := [script for script in SCRIPTS if script not in plan.scripts]:
        left.append(", ".join(scripts))
    return left


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/run --changed", description=__doc__)
    parser.add_argument("base", nargs="?", default="main", help="where the change branched off (default: main)")
    base = parser.parse_args().base
    try:
        paths = changed_paths(base)
    except subprocess.CalledProcessError:
        parser.error(f"can't compare with {base}: name the branch or commit at which the change starts")
    if not paths:
        print(f"Nothing differs from {base}, so nothing was checked. For the last commit: .ci/run --changed HEAD~")
        return

    start = time.monotonic()
    try:
        workspace = Workspace()
        plan = make_plan(paths, workspace)
        run(plan, workspace)
    except subprocess.CalledProcessError as error:
        sys.exit(f"\nFAILED: {shlex.join(error.cmd)}")

    print(f"\n== passed in {time.monotonic() - start:.0f} s. Left to .ci/run:")
    for item in left_to_the_gate(plan, workspace):
        print(f"- {item}")


if __name__ == "__main__":
    main()
