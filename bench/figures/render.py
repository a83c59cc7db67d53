#!/usr/bin/env python3
"""Renders the tables and charts of the docs and the README from bench/results. It measures nothing.

A result's table goes between `<!-- measured: NAME -->` and `<!-- end -->`. The README's summaries begin with
`<!-- generated: NAME -->`.
"""

import argparse
import re
import sys
from pathlib import Path

from curve import svg
from experiments import ROOT
from readme_tables import SUMMARIES
from tables import RESULTS, Result, load_all

# A block can't contain a comment, so a missing end mark doesn't swallow the text up to the next block's.
BLOCK = re.compile(r"<!-- (?P<mark>(?:measured|generated): \w+) -->(?:(?!<!--).)*(?P<end><!-- end -->)?", re.DOTALL)


def measured_block(name: str, result: Result) -> str:
    origin = result.provenance
    caption = f"[`{name}`](../{RESULTS}/{name}.json): {origin.machine()}, {origin.build()}."
    return "\n\n".join([result.table.markdown(), *result.table.notes, caption])


def fill_page(page: Path, blocks: dict[str, str]) -> str:
    """Returns the page's text with its blocks, and removes these from `blocks`, so that each is shown once."""
    text = page.read_text("utf-8")
    for found in reversed(list(BLOCK.finditer(text))):
        mark = found["mark"]
        if not found["end"]:
            raise ValueError(f"{page}: <!-- {mark} --> has no <!-- end -->; restore it")
        if mark not in blocks:
            raise ValueError(f"{page}: <!-- {mark} --> is repeated, or has no file in {RESULTS}; remove or measure it")
        text = f"{text[: found.start()]}<!-- {mark} -->\n\n{blocks.pop(mark)}\n\n{text[found.start('end') :]}"
    return text


def outdated_files(root: Path) -> dict[Path, str]:
    """Returns the new text of each page and chart that differs from its rendering."""
    results = load_all(root)
    blocks = {f"measured: {name}": measured_block(name, result) for name, result in results.items()}
    blocks |= {f"generated: {name}": summarize(results).markdown() for name, summarize in SUMMARIES.items()}

    files = {page: fill_page(page, blocks) for page in [root / "README.md", *sorted(root.glob("docs/*.md"))]}
    if blocks:
        raise ValueError(f"no page has a block for {', '.join(blocks)}; add its marks, or delete the result")
    for result in results.values():
        files |= {root / f"docs/page/{chart.name}.svg": svg(chart) for chart in result.table.charts}

    return {path: text for path, text in files.items() if not path.exists() or path.read_text("utf-8") != text}


def update(root: Path) -> None:
    for path, text in outdated_files(root).items():
        path.write_text(text, "utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file would change")
    try:
        if not parser.parse_args().check:
            update(ROOT)
        elif outdated := outdated_files(ROOT):
            names = ", ".join(str(path.relative_to(ROOT)) for path in outdated)
            sys.exit(f"these files differ from {RESULTS}: {names}. Run bench/figures/render.py")
    except ValueError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
