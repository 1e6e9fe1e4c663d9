"""What stack files call external: all of it must be there before anything is made."""

from collections.abc import Sequence
from typing import Any

from swarmlet.cli import stack_files, stack_networks
from swarmlet.cli.app import App
from swarmlet.cli.problems import Absent
from swarmlet.client import segment
from swarmlet.stack.references import Kind

Json = Any


def find(
    app: App, networks: Sequence[stack_networks.Wanted], files: Sequence[stack_files.Wanted]
) -> tuple[dict[str, str], dict[tuple[Kind, str], Json]]:
    """Identifiers of networks by name, and references to secrets and configs by the stack's name.

    Raises Absent, which names everything that is missing.
    """
    missing: dict[str, str] = {}  # and the command that makes it
    ids: dict[str, str] = {}
    for network in networks:
        if network.body is None:
            path = f"/networks/{segment(network.name)}"
            if existing := app.client.find(path, {"scope": "swarm"}):
                ids[network.name] = str(existing["Id"])
            else:
                missing[f"network {network.name}"] = f"swarmlet network create {network.name}"
    references: dict[tuple[Kind, str], Json] = {}
    for file in files:
        if file.body is None:
            if existing := app.client.find(f"{file.kind.path}/{segment(file.name)}"):
                references[file.kind, file.called] = file.reference(existing["ID"])
            else:
                noun = file.kind.noun
                missing[f"{noun} {file.name}"] = f"swarmlet {noun} create {file.name} FILE"
    if missing:
        verb = "does" if len(missing) == 1 else "do"
        raise Absent(
            f"{', '.join(missing)} {verb} not exist, nothing was deployed",
            why="the stack file declares this as external, so swarmlet does not create it",
            advice=", ".join(missing.values()),
        )
    return ids, references
