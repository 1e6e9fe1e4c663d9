"""Under ``as-docker``, fetches the data folders that a script is about to copy or archive.

Otherwise the script's backup would be empty, or have the state of an earlier fetch. A folder
that the script removes is noted, since its services start again with the old data.
"""

import os
import re
import subprocess
import sys
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmlet.cli.compose.node_folders import is_in_node_folder, read_notes, why_step_misses_data
from swarmlet.cli.copy_sources import sources_of
from swarmlet.cli.errors import NoSuchObject
from swarmlet.cli.stacks.data_marks import (
    Mark,
    remove_note,
    stored_above,
    stored_below,
)
from swarmlet.cli.stand_in import note_removals
from swarmlet.model.naming import DATA_MARKS
from swarmlet.model.system_paths import is_within
from swarmlet.runtime import console

#: The bytes and the paths that are read of a list of files. Each path costs a search.
_MAX_LIST: Final = 1 << 20
_MAX_LISTED: Final = 100


def fetch_sources(cluster: str, typed: Sequence[str], run: Callable[[list[str]], int]) -> str:
    """Fetch with ``run``, which runs swarmlet. Returns why the copy must not go on, or ""."""
    sources = {Path(path).absolute() for path in typed if path}
    # The shell has expanded a * before the fetch, and so may have missed files.
    parents = {source.parent for source in sources}
    starred = [folder for folder in parents if set() < _visible_in(folder) <= sources]
    data = _data_among(cluster, [*sources, *starred])
    for stack, folder, path in data:
        status = run(["compose", "-p", stack, "--project-directory", folder, "fetch", path])
        if status == NoSuchObject.exit_status:
            marks = Path(folder, DATA_MARKS)
            return f"{stack} has no data for {path}; if that project is gone, remove {marks}"
        if status != 0:
            return f"the data of {path} could not be fetched"
    # No single fetch removes the note of a folder with several, and the copy would fail on it.
    whole = {os.path.realpath(source) for source in sources}
    for above in {above for _, _, path in data for above in Path(path).parents}:
        if any(is_within(str(above), source) for source in whole):
            remove_note(above)
    for folder_of_star in starred:
        if not _visible_in(folder_of_star) <= sources:
            return f"{folder_of_star}/* has more files since its fetch; run the script again"
    return ""


def _data_among(cluster: str, sources: Sequence[Path]) -> list[tuple[str, str, str]]:
    """The data folders that these paths overlap, each as stack, project folder and path."""
    real = {os.path.realpath(source) for source in sources}
    found = set()
    for file, mark in _marks_near(cluster, real):
        has_all = any(is_within(mark.path, source) for source in real)
        has_part = any(is_within(source, mark.path) for source in real)
        if has_all or (has_part and not mark.has_own_files):
            found.add((mark.stack, str(file.parent.parent), mark.path))
    return sorted(found)


def _marks_near(cluster: str, paths: Collection[str]) -> list[tuple[Path, Mark]]:
    stored = [each for path in (*paths, ".") for each in stored_above(path)]
    # A folder of several projects has no marks itself, nor one whose Compose file lies deeper.
    stored += (each for path in paths for each in stored_below(path))
    # A backup of a whole project has marks too, and must not get today's data.
    return [(file, mark) for file, mark in stored if mark.cluster == cluster and not mark.is_copied]


def _visible_in(folder: Path) -> set[Path]:
    with suppress(OSError):
        return {child for child in folder.iterdir() if not child.name.startswith(".")}
    return set()


def _read_list(file: str) -> list[str]:
    """Read the first paths from a list in a file. A pipe is left unread for the copy."""
    with suppress(OSError):
        if Path(file).is_file():
            with Path(file).open("rb") as opened:
                return re.findall(r"[^\n\0]+", os.fsdecode(opened.read(_MAX_LIST)))[:_MAX_LISTED]
    return []


def _run_swarmlet(words: list[str]) -> int:
    """Run a swarmlet command with its output on stderr, and return its exit status.

    Standard input and output belong to the copy, which may be a part of a pipe.
    """
    command = [sys.executable, "-P", "-m", "swarmlet", *words]
    return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=sys.stderr)  # noqa: S603


def main(cluster: str, refusals: str, program: str, *words: str) -> int:
    """Prepare or refuse a script's copy or removal, and return the exit status.

    A refusal is also written to the file ``refusals``, since scripts hide errors.
    """
    sources = sources_of(program, words, _read_list)
    removes = program == "rm"
    notes = read_notes(Path(refusals).parent)
    if program == "find":
        # It may feed an archive, or delete. But a search from further up is for something else.
        sources = [source for source in sources if is_in_node_folder(notes, source)]
        removes = "-delete" in words
    reason = why_step_misses_data(notes, sources, removes=removes)
    if not reason and removes:
        note_removals(Path(refusals).parent, sources)
    elif not reason:
        reason = fetch_sources(cluster, sources, _run_swarmlet)
    if reason:
        console.echo(f"error: {program} did not run: {reason}", err=True)
        with Path(refusals).open("ab") as file:
            file.write(os.fsencode(f"{program}: {reason}\n"))
    return int(bool(reason))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
