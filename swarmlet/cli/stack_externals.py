"""What stack files call external: all of it must be there before anything is made."""

from collections.abc import Sequence
from typing import Any

from swarmlet.cli import stack_files, stack_networks
from swarmlet.cli.app import App
from swarmlet.cli.problems import NoSuchObject
from swarmlet.client import quote_segment
from swarmlet.stack.references import FileObjectKind

Json = Any


def resolve_externals(
    app: App,
    networks: Sequence[stack_networks.DesiredNetwork],
    files: Sequence[stack_files.DesiredFile],
) -> tuple[dict[str, str], dict[tuple[FileObjectKind, str], Json]]:
    """Identifiers of networks by name, and references to secrets and configs by the stack's name.

    Raises NoSuchObject, which names everything that is missing.
    """
    missing: dict[str, str] = {}  # and the command that makes it
    ids: dict[str, str] = {}
    for network in networks:
        if network.body is None:
            path = f"/networks/{quote_segment(network.name)}"
            if existing := app.client.find(path, {"scope": "swarm"}):
                ids[network.name] = str(existing["Id"])
            else:
                missing[f"network {network.name}"] = f"swarmlet network create {network.name}"
    references: dict[tuple[FileObjectKind, str], Json] = {}
    for file in files:
        if file.body is None:
            if existing := app.client.find(f"{file.kind.path}/{quote_segment(file.name)}"):
                references[file.kind, file.stack_key] = file.reference(existing["ID"])
            else:
                noun = file.kind.noun
                missing[f"{noun} {file.name}"] = f"swarmlet {noun} create {file.name} FILE"
    if missing:
        verb = "does" if len(missing) == 1 else "do"
        raise NoSuchObject(
            f"{', '.join(missing)} {verb} not exist, nothing was deployed",
            why="the stack file declares this as external, so swarmlet does not create it",
            advice=", ".join(missing.values()),
        )
    return ids, references
