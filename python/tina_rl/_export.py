"""Runs `tina export` for a script."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tina_rl._binary import query_command


def export_merged(
    adapter: Path, target: Path, *options: str | Path, variables: Mapping[str, str] | None = None
) -> str | None:
    """Writes the merged model. If the `--dtype` among `options` has lost the update, returns what to tell the user."""
    (report,) = query_command(
        "export", adapter, "--out", target, "--overwrite", "--json", *options, variables=variables
    )
    if not report["lossy"]:
        return None
    remedy = f"Save it as {report['suggested_dtype']!r}" if report["suggested_dtype"] else "Save the adapter unmerged"
    return (
        f"{report['dtype']} is too coarse for this adapter's small update, so the export may not answer like the "
        f"trained model. {remedy} to keep the update"
    )
