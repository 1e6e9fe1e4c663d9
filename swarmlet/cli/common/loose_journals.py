"""Warns of databases that are mounted as one file, and have their journal in the container.

Each command that moves, copies or removes such a database warns, before the journal is gone.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress

from swarmlet.cli.app import App
from swarmlet.cli.common.services import list_services, list_stack_services
from swarmlet.client.typed import ask_if_supported
from swarmlet.errors import SwarmletError
from swarmlet.model.api.anonymous_files import LIST_JOURNALS, JournalQuery
from swarmlet.model.kept_containers import keeps_containers, may_write_single_file
from swarmlet.model.specs import ServiceSpec


def warn_of_loose_journals(app: App, specs: Iterable[ServiceSpec], *, node_id: str = "") -> None:
    """Warn of the journals of these services; with ``node_id``, only of those on that node."""
    for line in journal_warnings(app, specs, node_id=node_id):
        app.warn(line)


def journal_warnings(app: App, specs: Iterable[ServiceSpec], *, node_id: str = "") -> list[str]:
    with suppress(SwarmletError):  # the command's own work does not depend on the answer
        if names := [s.name for s in specs if keeps_containers(s) and may_write_single_file(s)]:
            found = ask_if_supported(app.client, LIST_JOURNALS, JournalQuery(",".join(names)))
            meant = (each for each in found or () if node_id in {"", each.node_id})
            return list(dict.fromkeys(f"{each.danger}; {each.advice}" for each in meant))
    return []


def warn_of_journals_on_node(app: App, node_id: str) -> None:
    with suppress(SwarmletError):
        warn_of_loose_journals(app, (each.spec for each in list_services(app)), node_id=node_id)


def warn_of_journals_of_stack(app: App, stack: str) -> None:
    with suppress(SwarmletError):
        warn_of_loose_journals(app, (each.spec for each in list_stack_services(app, stack)))


def warn_of_journals_of_volumes(app: App, volumes: Collection[str]) -> None:
    def mounts_one(spec: ServiceSpec) -> bool:
        return any(mount.source in volumes for mount in spec.task_template.container.mounts)

    with suppress(SwarmletError):
        warn_of_loose_journals(app, filter(mounts_one, (each.spec for each in list_services(app))))
