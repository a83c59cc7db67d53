"""The layout of `output_dir`.

- `tina-runs/N/` is Tina's run folder, with the optimizer's state after the last step. Each `train()` that doesn't
  resume gets a new one, so running a notebook's cell again deletes nothing.
- `checkpoint-STEP/` has the adapter and the trainer's state, as scripts expect, and names the run that it belongs to.
  Without a LoRA config it has the whole model instead, and the adapter is in a subfolder.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tina_rl._binary import UnsupportedError

RUNS = "tina-runs"
STATE_FILE = "trainer_state.json"
# This has the digests of the reward functions that have chosen the best checkpoint.
REWARDS_FILE = "tina_rewards.txt"
MERGED_ADAPTER = "tina-adapter"
_RUN_NAME_FILE = "tina_run.txt"


def new_run_dir(output_dir: Path) -> Path:
    runs = output_dir / RUNS
    runs.mkdir(parents=True, exist_ok=True)
    run_dir = runs / str(max(map(_number, _runs(output_dir)), default=0) + 1)
    run_dir.mkdir(mode=0o700)
    return run_dir


def run_dir_to_resume(output_dir: Path, checkpoint: bool | str | Path) -> Path:
    """Finds the run of a checkpoint, or the latest run if `checkpoint` is `True`."""
    if isinstance(checkpoint, bool) or str(checkpoint).lower() == "true":
        trained = [run for run in _runs(output_dir) if any(run.glob("adapters/[0-9]*"))]
        if not trained:
            raise ValueError(f"there is no run to resume in {output_dir}; call train() without resume_from_checkpoint")
        return max(trained, key=_number)

    checkpoint = Path(checkpoint).resolve()
    if not checkpoint.is_dir():
        raise ValueError(f"resume_from_checkpoint: there is no folder {checkpoint}")
    remedy = "to start a new run from its weights, load them and pass the model to the trainer"
    run_dir = _run_of(checkpoint)
    if run_dir is None or not run_dir.is_dir():
        raise UnsupportedError(f"resume_from_checkpoint: {checkpoint} has no run of Tina next to it; {remedy}")
    latest = list_checkpoints(run_dir)[-1]
    if latest.name != checkpoint.name:
        raise UnsupportedError(
            f"resume_from_checkpoint: Tina can continue only from the end of a run, here {latest}; {remedy}"
        )
    if checkpoint.parent == output_dir:
        return run_dir
    # The checkpoint's folder may be read-only, as Kaggle's inputs are, so the run continues in a copy.
    copy = new_run_dir(output_dir)
    shutil.copytree(run_dir, copy, symlinks=True, dirs_exist_ok=True)
    return copy


@contextlib.contextmanager
def restored_on_error(inputs: Path) -> Iterator[None]:
    """Keeps an attempt to resume that fails from replacing the files that the run began with."""
    with tempfile.TemporaryDirectory(dir=inputs.parent) as backup:
        for file in filter(Path.is_file, inputs.iterdir()):
            if file.suffix != ".log":
                shutil.copy2(file, backup)
        try:
            yield
        except BaseException:
            shutil.copytree(backup, inputs, dirs_exist_ok=True)
            raise


def adapter_in(checkpoint: Path) -> Path:
    merged = checkpoint / MERGED_ADAPTER
    return merged if merged.is_dir() else checkpoint


@dataclass(frozen=True)
class SavedAdapter:
    folder: Path
    # An adapter of `tina improve` has no step.
    step: int | None


def latest_adapter(run_dir: Path) -> SavedAdapter | None:
    """Returns the newest adapter on disk. If the binary was killed, the run may have trained more steps."""
    link = run_dir / "adapters" / "latest"
    if not link.exists():
        return None
    folder = link.resolve()
    return SavedAdapter(folder, int(folder.name) if folder.name.isdecimal() else None)


def create_checkpoint_dir(run_dir: Path, step: int) -> Path:
    checkpoint = run_dir.parent.parent / f"checkpoint-{step}"
    checkpoint.mkdir(exist_ok=True)
    (checkpoint / _RUN_NAME_FILE).write_text(run_dir.name + "\n")
    return checkpoint


def list_checkpoints(run_dir: Path) -> list[Path]:
    """Lists the checkpoints of a run, oldest first."""
    folders = run_dir.parent.parent.glob("checkpoint-*")
    numbered = (folder for folder in folders if re.fullmatch(r"checkpoint-\d+", folder.name))
    return sorted((folder for folder in numbered if _run_of(folder) == run_dir), key=_number)


def rotate_checkpoints(run_dir: Path, limit: int | None, best: str | None) -> None:
    """Deletes the oldest checkpoints of this run beyond `limit`, but never the newest or the best."""
    if not limit or limit < 1:
        return
    checkpoints = list_checkpoints(run_dir)
    deletable = [folder for folder in checkpoints[:-1] if best is None or folder.name != Path(best).name]
    for folder in deletable[: max(len(checkpoints) - limit, 0)]:
        shutil.rmtree(folder)


def _runs(output_dir: Path) -> list[Path]:
    return [folder for folder in (output_dir / RUNS).glob("*") if folder.name.isdecimal()]


def _run_of(checkpoint: Path) -> Path | None:
    name_file = checkpoint / _RUN_NAME_FILE
    return checkpoint.parent / RUNS / name_file.read_text().strip() if name_file.is_file() else None


def _number(folder: Path) -> int:
    return int(folder.name.rpartition("-")[2])
