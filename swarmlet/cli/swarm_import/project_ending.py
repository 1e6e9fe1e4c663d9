"""Ends the import of a Compose project: ``--undo`` starts it again, ``--finish`` removes it."""

from contextlib import suppress

from swarmlet.cli.common.polling import count_unended
from swarmlet.cli.common.services import set_stopped
from swarmlet.cli.errors import CliError
from swarmlet.cli.service.edit import image_of
from swarmlet.cli.stacks import commands, removal
from swarmlet.cli.stacks.idempotent import remove_if_present
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.cli.swarm_import import ending
from swarmlet.cli.swarm_import.copying import copy_all
from swarmlet.cli.swarm_import.core.facts import ImportRecord
from swarmlet.cli.swarm_import.core.project import project_filter, source_of
from swarmlet.cli.swarm_import.project_sides import ProjectSides
from swarmlet.client.api import RemoteError, encode_filters, quote_segment
from swarmlet.client.objects import (
    find_object,
)
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.networks import NETWORKS
from swarmlet.model.ids import ENGINE_ID
from swarmlet.model.networks import NODE_LOCAL
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.stack_dialect import stack_command
from swarmlet.model.stack_plans import Cleanup


class ProjectWayBack(ending.DataWayBack[ProjectSides]):
    """Removes the stack, and starts the project's containers again with their data.

    After each step the record looks like an interrupted import, so import or undo can resume.
    """

    def report(self) -> None:
        """Print what becomes of the data. Raises CliError if the project could not go back."""
        sides, record = self._sides, self._record
        if not self._names:
            return
        # A service that was deployed since may write to the data too.
        services = commands.editable_services(self._app, sides.name)
        self._names |= services.keys()
        sides.connect_engine(writes=True)
        sides.connect_cluster()
        self._require_containers()
        self._plan_copies()
        in_place = [t.source.title for t in record.transfers if t.is_written and not t.copies]
        reason = self._lost_old_data(record.transfers)
        if self._old_data and in_place:
            reason = f"the cluster has written to {in_place[0]} itself; leave out --old-data"
        if reason:
            raise CliError(f"the project {sides.name} has no old data to go back to", why=reason)
        for name, image in () if self._old_data else record.first_images.items():
            if name in services and image_of(services[name].spec_json) != image:
                self._app.warn(
                    f"service {name} has got another image since the import; its container has the "
                    "old one, which may fail on the newer data, or damage it"
                )

    def _require_containers(self) -> None:
        """Raise CliError unless the containers can start, with the data that is copied back."""
        sides, record = self._sides, self._record
        containers = sides.stopped_containers()
        ran = {name for name, before in record.containers.items() if before.runs}
        for name in sorted(ran - {container.name for container in containers}):
            raise self._cannot_start(f"its container {name} was removed", "")
        for container in containers:
            if container.runs_now and any(not transfer.copies for transfer in record.transfers):
                raise CliError(
                    f"the container {container.name} runs again, beside the cluster's services",
                    advice="stop it at once, and run the command again",
                )
            attached = container.details["NetworkSettings"].get("Networks") or {}
            for name in sorted(attached.keys() - NODE_LOCAL) if container.before.runs else ():
                ident = attached[name].get("NetworkID") or quote_segment(name)
                if sides.engine.find(f"/networks/{ident}") is None:
                    raise self._cannot_start(f"its network {name} was removed", " --force-recreate")
        mounted = {source_of(m) for container in containers for m in container.mounts.values()}
        for place in (transfer.source for transfer in record.transfers):
            if ENGINE_ID.fullmatch(place.name) and place.name not in mounted:
                self._app.warn(f"no container mounts the anonymous {place.title} any more")

    def _cannot_start(self, why: str, options: str) -> CliError:
        return CliError(
            f"the project {self._sides.name} could not start on {self._sides.machine}",
            why=why,
            advice=f"run docker compose create{options} there, and this command again",
        )

    def switch(self) -> None:
        """Stop the stack, and make the final copy of its data. A failure can start it again."""
        if not self._names:
            return
        app, record = self._app, self._record
        services = commands.editable_services(app, self._sides.name)
        for name, service in services.items():
            # A sidecar stops with its main service.
            if not (service.details.stopped or main_name_in(service.details.spec.labels)):
                record.halted.add(name)
        self._sides.store.save()
        app.note("stopping the imported services in the cluster")
        for name in sorted(record.halted & services.keys()):
            set_stopped(app, services[name].details.id, stopped=True)
        self._wait_for_stop([service.details.id for service in services.values()])
        copy_all(self._sides, self._copies, final=True)

    def start(self) -> None:
        """Remove the stack, record the project's data as current, and start its containers."""
        sides, record = self._sides, self._record
        if self._names:
            record.done = set()
            record.halted = set()
            sides.store.save()
            self._remove_stack()  # on the same machine, the containers need its ports
            self._give_data_back()
        sides.disconnect()
        containers = sides.stopped_containers()
        sides.start(containers)
        self._tidy()
        count = sum(container.before.runs for container in containers)
        self._app.note(f"containers that run on {sides.machine} again: {count}")

    def _remove_stack(self) -> None:
        app, name = self._app, self._sides.name
        members = [service.details for service in commands.editable_services(app, name).values()]
        asked = removal.Removal(members, Cleanup(is_whole=True))
        try:
            removal.remove(app, name, asked, Waiting(timeout=self._sides.limit), lambda: asked)
        except SwarmletError as error:
            ids = [member.id for member in members]
            if commands.editable_services(app, name) or count_unended(app.client, ids):
                raise
            # A network or a file that is left must not keep the project from starting.
            command = stack_command(name, (member.spec for member in members), "rm")
            app.warn(f"{error.message}; {command} removes the rest")

    def _tidy(self) -> None:
        """Print what stays in the cluster, and trim the record to what a later import needs."""
        store, record = self._sides.store, self._record
        for key in sorted(record.objects):
            kind, _, name = key.partition(" ")
            with suppress(RemoteError):  # another stack has joined it
                if kind == "network" and (network := self._cluster_network(name)):
                    remove_if_present(self._app.client, f"/networks/{network}")
        images = {key for key in record.objects if key.startswith("image ")}
        if left := sorted(images) + sorted({place.title for place in record.places}):
            self._app.note(f"left in the cluster: {', '.join(left)}")
        store.record = ImportRecord(objects=images, places=record.places, written=record.written)
        if left:
            store.save()
        else:
            store.remove()

    def _cluster_network(self, name: str) -> str:
        found = find_object(self._app.client, NETWORKS, name, {"scope": "swarm"})
        return found.id if found else ""


def resume_stack(sides: ProjectSides) -> None:
    """Start the cluster's services that an undo of the import has stopped."""
    record = sides.store.record
    if not record.halted:
        return
    services = commands.editable_services(sides.app, sides.name)
    for name in sorted(record.halted & services.keys()):
        set_stopped(sides.app, services[name].details.id, stopped=False)
        sides.app.note(f"service {name}  starts again in the cluster")
    record.halted = set()
    sides.store.save()


def require_running(sides: ProjectSides) -> None:
    """Raise CliError unless the import is complete, and what worked before runs in the cluster."""
    record = sides.store.record
    if not record.done or record.halted:
        raise CliError(
            f"the project {sides.name} is not imported", advice="run the command without --finish"
        )
    services = commands.editable_services(sides.app, sides.name)
    if not services:
        raise CliError(
            f"the cluster has no stack {sides.name}", advice="deploy it, or go back with --undo"
        )
    for container in sides.stopped_containers():
        if container.runs_now:
            message = f"the container {container.name} runs again on {sides.machine}"
            raise CliError(message, advice="stop it; what it has written is not in the cluster")
        service = services.get(f"{sides.name}_{container.service}")
        if service and container.before.runs and not container.before.is_ailing:
            ending.require_converged(sides.app, service.details.id, service.details.spec.name)


def finish_project(sides: ProjectSides) -> None:
    """Remove the stopped containers and their networks. Volumes, folders and images stay."""
    for container in sides.stopped_containers():
        remove_if_present(sides.engine, f"/containers/{container.id}")
    if not sides.containers():
        query = encode_filters(label=project_filter(sides.name))
        for network in sides.engine.get("/networks", query):
            with suppress(RemoteError):  # another project has joined it
                remove_if_present(sides.engine, f"/networks/{network['Id']}")
    sides.store.remove()
    sides.app.note(f"the containers of {sides.name} are removed; {sides.machine} keeps its data")
