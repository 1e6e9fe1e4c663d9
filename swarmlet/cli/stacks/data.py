"""What commands know and say about the data of a stack."""

import os
import shlex
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.client.typed import find
from swarmlet.model import capabilities
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.volumes import LIST_STACK_DATA
from swarmlet.model.volumes.reports import DataKind, StackData

#: Timeout in seconds for all nodes to list their volumes.
_LIST_TIMEOUT: Final = 60.0

_ELSEWHERE: Final = {
    DataKind.ON_STORAGE: "The files of volume {} stay in its storage",
    DataKind.FOLDER: "The files in {} stay on the nodes",
    DataKind.BACKUPS: "The backups in {} stay",
}


def compose_command(stack: str, folder: str) -> str:
    """The start of a command about a project's data folders, ready to run from here."""
    command = f"swarmlet compose -p {stack}"
    place = os.path.relpath(os.path.realpath(folder))
    return command if place == "." else f"{command} --project-directory {shlex.quote(place)}"


def volumes_in_use(services: Mapping[str, EditableService]) -> set[str]:
    """The volumes of those services that are not stopped."""
    specs = (each.details.spec for each in services.values() if not each.details.stopped)
    return {mount.source for spec in specs for mount in spec.task_template.container.mounts}


def list_data(app: App, stack: str) -> list[StackData]:
    """A stack's data on all nodes that answer; nothing from a manager of an older release."""
    if manager_lacks(app, capabilities.STACK_VOLUMES):
        return []
    with closing(app.client_with_timeout(timeout=_LIST_TIMEOUT)) as client:
        return find(client, LIST_STACK_DATA, name=stack) or []


def name_what_stays(app: App, before: Sequence[StackData], after: Sequence[StackData]) -> None:
    """Name all data that outlasts a stack, from the lists before and after its removal."""
    volumes = {data.name for data in after if data.kind is not DataKind.COPY}
    for data in after:
        subject = f"volume {data.name} on {data.node}"
        remove = f"to remove it: swarmlet volume rm --node {data.node} {data.name}"
        if data.kind is DataKind.SET_ASIDE:
            app.warn(f"{subject} stays, with data that was set aside; {remove}")
        elif data.kind is DataKind.OTHER_VOLUME:
            app.warn(f"{subject} stays, since the stack did not create it; {remove}")
        elif data.kind is DataKind.COPY and data.name not in volumes:
            app.warn(f"a copy of {subject} stays; to remove it: swarmlet volume rm -f {data.name}")
    # The services and records that know of these are gone afterwards.
    lines = (_ELSEWHERE[data.kind].format(data.name) for data in before if data.kind in _ELSEWHERE)
    for line in dict.fromkeys(lines):
        app.note(line)


def volume_advice(stack: str, *, is_all: bool) -> str:
    """What to do about volumes that a removal has left.

    Only ``stack rm`` asks for all of them. ``compose down -v`` would leave some.
    """
    if is_all:
        return f"solve that, then repeat: swarmlet stack rm --yes --volumes {stack}"
    return "solve that, then repeat the command"
