"""``compose export``: the engine's archive of a container, from whatever node has it."""

import tempfile
from collections.abc import Iterable
from pathlib import Path

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common import archives
from swarmlet.cli.common.options import FILE
from swarmlet.cli.compose.containers import list_containers
from swarmlet.cli.compose.options import INDEX, SHORT_NAME
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue, NoSuchObject, UsageError
from swarmlet.cli.interruption import interrupted_by_sigterm
from swarmlet.runtime import console


@click.command(epilog=example("swarmlet compose export -o web.tar web"))
@click.option("-o", "--output", type=FILE, metavar="FILE", help="Write to FILE, and not to stdout.")
@INDEX
@click.argument("service", type=SHORT_NAME)
@pass_app
def export(app: App, /, service: str, output: str | None, index: int) -> None:
    """Export the files of one of SERVICE's containers, running or ended, as a tar archive.

    As in Compose, the archive leaves out everything that is mounted, so it is not a backup of your
    data. Only an admin can run this command.
    """
    if not output and app.is_terminal():
        raise UsageError("an archive is not written to a terminal", advice="add -o FILE")
    project = ComposeProject(app, [service], needs_settings=False)
    containers = list_containers(app.client, project.members)
    chosen = next((each for each in containers if each.id and index in {0, each.number}), None)
    if chosen is None:
        raise NoSuchObject(
            f"the service {service} has no container{f' number {index}' if index else ''}",
            advice="swarmlet compose ps -a lists them",
        )
    chunks = app.client.stream(f"/containers/{chosen.id}/export")
    if output:
        _save(chunks, output)
    else:
        for chunk in chunks:
            console.write_raw(chunk)


def _save(chunks: Iterable[bytes], output: str) -> None:
    """Write an archive to a temporary file, and rename it to ``output`` once it is complete.

    tar would accept an archive that was cut off between two files.
    """
    place = Path(output).resolve()
    if place.exists() and not place.is_file():  # a rename would replace /dev/null
        raise BadValue(f"-o {output}: this is no plain file", advice="leave out -o for stdout")
    with (
        archives.file_errors("write", output),
        interrupted_by_sigterm(),
        tempfile.TemporaryDirectory(dir=place.parent, prefix=".export-") as work,
    ):
        draft = Path(work, "archive")
        draft.touch(0o600)
        with draft.open("wb") as file:
            file.writelines(chunks)
        draft.replace(place)
