"""Generates the pages in ``docs/reference``: sorted, and with one line for each item."""

from pathlib import Path
from typing import Final

from scripts.reference_pages import commands, compose, declarations, log_events, openapi, routes

FOLDER: Final = Path(__file__).parents[2] / "docs/reference"

_HEADER: Final = "<!-- Written by scripts/reference from the code. Do not edit. -->"
_PAGES: Final = {
    "commands.md": commands.page,
    "compose.md": compose.page,
    "labels.md": declarations.labels_page,
    "settings.md": declarations.settings_page,
    "metrics.md": declarations.metrics_page,
    "log-events.md": log_events.page,
    "api.md": routes.page,
}


def is_generated(path: Path) -> bool:
    """Whether this script wrote a file. The reference also has pages that are written by hand."""
    return path.suffix == ".json" or path.read_text().startswith(_HEADER)


def render() -> dict[Path, str]:
    """The text of each page. Raises Undescribed."""
    pages = {FOLDER / name: "\n\n".join([_HEADER, *page()]) + "\n" for name, page in _PAGES.items()}
    return pages | {FOLDER / "openapi.json": openapi.document()}
