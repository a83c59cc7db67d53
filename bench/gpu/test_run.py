"""Checks the order and the limits of the stages, with scripts in place of the peers."""

import sys
import time
from functools import partial

import pytest
import run

# Importing run.py has made these modules visible.
# isort: split
import gpu_tables
import race
import stages
from tables import Provenance, load

# This peer starts slowly or quickly, and notes in a shared file what it does.
PEER = """
import sys, time
sys.path.append({here!r})
from peer_events import emit, wait_for_turn
def note(text): print(text, file=open({events!r}, "a"))
time.sleep(0.5 if "paper" in sys.argv else 0)
note("started")
wait_for_turn("A stand-in.")
note("began")
for _ in range(3):
    time.sleep(0.05)
    emit("step", sampling_seconds=0.02, tokens=100)
note("ended")
{ending}
"""


@pytest.fixture
def setup(tmp_path):
    (tmp_path / "results").mkdir()
    provenance = Provenance("0123abcd", "the one that was built", "dev", "Xeon", 2, "A card")
    return stages.Setup(tmp_path, tmp_path, tmp_path, "tiny", [], tmp_path, provenance, is_overlapped=True)


def run_peers(setup, monkeypatch, ending=""):
    script = PEER.format(here=str(race.HERE), events=str(setup.out / "events"), ending=ending)
    (setup.out / "time_trl.py").write_text(script)
    monkeypatch.setattr(race, "HERE", setup.out)
    return run.run_stages([stages.Stage(name, setup) for name in ("trl-wide", "trl-paper")])


def test_peers_are_timed_one_at_a_time_after_all_have_started(setup, monkeypatch):
    assert run_peers(setup, monkeypatch) == []
    assert (setup.out / "events").read_text().split() == ["started", "started", "began", "ended", "began", "ended"]

    (setup.out / gpu_tables.FOLDER).parent.mkdir(parents=True)
    (setup.out / "results").rename(setup.out / gpu_tables.FOLDER)
    assert "| tiny, 2 x 2 completions of 3 tokens |" in gpu_tables.blocks(setup.out)["generated: gpu_races"]


def test_a_failed_stage_keeps_its_results_and_the_next_one_runs(setup, monkeypatch):
    assert run_peers(setup, monkeypatch, "sys.exit('wide' in sys.argv)") == ["trl-wide"]
    for name in ("trl-wide", "trl-paper"):
        assert load(setup.out / f"results/{name}_tiny.json").table.value("tiny", "Timed steps") == 2


def test_a_stage_and_its_children_are_killed_at_the_limit(setup, monkeypatch):
    # The child keeps the output open, so the stage ends only if the child does too.
    script = "import subprocess; subprocess.run(['sleep', '200'])"
    monkeypatch.setitem(run.ALONE, "workbench", partial(stages.Stage.output, command=[sys.executable, "-c", script]))
    monkeypatch.setattr(stages, "LIMIT_SECONDS", 1)

    began = time.monotonic()
    assert run.run_stages([stages.Stage("workbench", setup)]) == ["workbench"]
    assert time.monotonic() - began < 100


def test_the_first_step_counts_only_as_start_up():
    steps = [race.Step(150, 30, 999), race.Step(159, 6, 1000), race.Step(170, 8, 3000)]
    [row] = race.step_table("batch", steps, 100, []).rows
    assert list(map(str, row)) == ["batch", "10.00", "7.00", "200", "40", "2"]


def test_a_table_names_the_kernels_and_fallbacks_of_its_runs(setup):
    stage = stages.Stage("tina-paper", setup)
    run.prepare_folders(stage)
    (stage.folder / "runs/race/logs").mkdir(parents=True)
    (stage.folder / "runs/race/logs/learner.log").write_text(
        'T  INFO tina_model::cuda::driver::dispatch: GPU kernels chosen switches=""\n'
        'T  INFO tina_model::cuda::driver::dispatch: GPU kernels chosen switches="sliced,packed"\n'
        "T  WARN tina_learner::run: the gradient is zero\n"
    )
    (stage.logs / "output.log").write_text("T  WARN tina_model::cuda::driver::dispatch: graph capture failed\n")

    stage.save(race.sampling_table([], ["Its own."]))
    assert load(setup.out / "results/tina-paper_tiny.json").table.notes == [
        "Its own.",
        "Tina ran as with `TINA_GPU=sliced,packed`.",
        "Tina warned: graph capture failed",
    ]
