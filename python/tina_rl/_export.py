"""Runs `tina export` for a script."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tina_rl._binary import query_command
from tina_rl._output import notify


def export_merged(
    adapter: Path, target: Path, *options: str | Path, variables: Mapping[str, str] | None = None
) -> None:
    """Writes the merged model, and warns if rounding has spoiled the adapter's update."""
    (report,) = query_command(
        "export", adapter, "--out", target, "--overwrite", "--json", *options, variables=variables
    )
    if not report["lossy"]:
        return
    remedy = f"Save it as {report['suggested_dtype']!r}" if report["suggested_dtype"] else "Save the adapter unmerged"
    notify(
        f"warning: {report['dtype']} is too coarse for this adapter's small update, so {target} may not answer like "
        f"the trained model. {remedy} to keep the update"
    )
