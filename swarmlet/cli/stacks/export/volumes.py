"""Writes the volumes of a stack into tar archives, which keep owners and modes without root."""

import tarfile
from collections import defaultdict
from collections.abc import Generator, Iterable
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.limited_access import is_limited
from swarmlet.cli.errors import CliError
from swarmlet.cli.stacks.export.core.contents import ARCHIVES
from swarmlet.client.api import RemoteError
from swarmlet.client.dial import ResponseInterrupted
from swarmlet.client.typed import ask, download, find
from swarmlet.errors import SwarmletError, Unavailable
from swarmlet.model.api.volume_operations import EXPORT, VolumeExportQuery
from swarmlet.model.api.volumes import LIST_VOLUMES, SHOW_VOLUME, VolumeDetails, VolumeListQuery
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.volumes.anchors import is_anchor

#: Seconds to wait for an archive's first byte. Its node copies all files before it sends any.
_PATIENCE: Final = 24 * 3600.0


def save_volumes(
    app: App, names: Iterable[str], folder: Path
) -> tuple[frozenset[str], dict[str, str]]:
    """Return the saved volumes, and why others are missing. The rest has no data yet."""
    batches = defaultdict[tuple[str, ...], list[str]](list)
    missing = {}
    with closing(app.client_with_timeout(timeout=_PATIENCE)) as client:
        unasked_nodes = ask(client, LIST_VOLUMES, VolumeListQuery()).warnings
        for name in names:
            volume = find(client, SHOW_VOLUME, name=name) or VolumeDetails(name=name)
            places = volume.locations
            if volume.node:
                batches[volume.node, *volume.group].append(name)
            elif unasked := volume.warnings or unasked_nodes:
                raise CliError(
                    f"it is not known where volume {name} is",
                    why=unasked[0],
                    advice="try again when that node is back",
                )
            elif [place.role for place in places] == ["local"]:
                batches[places[0].node,].append(name)
            elif places:
                where = ", ".join(f"{place.node} ({place.role})" for place in places)
                missing[name] = f"it is not a plain volume of one node, but is on {where}"
            elif is_limited(app):  # another stack's volume looks like none
                missing[name] = "it does not exist yet, or only an admin may read it"
        for (node, *_), batch in batches.items():
            app.note(f"saving the data of {', '.join(batch)}")
            (folder / ARCHIVES).mkdir(exist_ok=True)
            query = VolumeExportQuery(together=",".join(batch))
            with (
                (folder / ARCHIVES / f"{batch[0]}.tar").open("xb") as file,
                _naming(batch[0], node),
            ):
                file.writelines(download(client, EXPORT, query, name=batch[0]))
    return frozenset(name for batch in batches.values() for name in batch), missing


def unused_volumes(app: App, stack: str, used: Iterable[str]) -> list[str]:
    """The stack's other volumes, such as those of replicas that were scaled away."""
    listed = ask(app.client, LIST_VOLUMES, VolumeListQuery()).volumes
    own = (each for each in listed if each.labels.get(STACK_LABEL) == stack)
    with_data = {each.name for each in own if each.role in {"primary", "local"}}
    return sorted(name for name in with_data.difference(used) if not _is_internal(name))


def _is_internal(name: str) -> bool:
    return is_anchor(name) or bool(ENGINE_ID.match(name))


@contextmanager
def _naming(volume: str, node: str) -> Generator[None]:
    """Name a volume and its node if its download fails for want of an answer.

    A manager can only break off when that node fails, which looks like a failure of its own.
    """
    try:
        yield
    except SwarmletError as error:
        is_unavailable = isinstance(error, RemoteError) and error.status == Unavailable.http_status
        if is_unavailable or isinstance(error, ResponseInterrupted):
            error.why = error.why or error.message
            error.message = f"volume {volume} has not arrived from node {node}"
            error.advice = (
                f"export again when swarmlet node ls shows {node} and the managers ready; if that "
                "node is lost for good, swarmlet status says how to go on"
            )
        raise


def have_attributes(folder: Path) -> bool:
    """Whether saved volumes have extended attributes. A node uses the format pax only for them."""
    for path in (folder / ARCHIVES).glob("*.tar"):
        with tarfile.open(path, "r:") as archive:
            if (first := archive.next()) and first.pax_headers:
                return True
    return False
