"""Refuses a deployment that cannot work, before anything is built or created."""

from collections.abc import Collection, Iterator, Mapping

from swarmlet.cli.app import App
from swarmlet.cli.common import services
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.stacks import (
    compose_projects,
    meaning,
)
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.privileges import require_privileges
from swarmlet.client.typed import decode, find
from swarmlet.errors import SwarmletError
from swarmlet.model import sidecars
from swarmlet.model.api import cluster_backups
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.network_policies.groups import had_closed_host, host_problem
from swarmlet.model.network_policies.labels import HOST
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes import labels as volume_labels
from swarmlet.model.volumes import places


def require_workable(
    app: App,
    loaded: LoadedStack,
    name: str,
    existing: Mapping[str, EditableService],
    options: DeployOptions,
) -> None:
    """Raise SwarmletError if the files cannot be deployed over the stack's services."""
    desired = specs_from_file(loaded, existing, options)
    current = {name: service.details.spec for name, service in existing.items()}
    meaning.require_same_data(app, desired, current)
    _require_backup_places(app, desired, current)
    _require_closed_groups(app, desired, current)
    if loaded.as_compose:
        require_privileges(app, [spec for spec in loaded.stack.services if spec["Name"] in desired])
    else:
        meaning.require_passable_checks(desired, current)
        meaning.require_mounted_paths(app, loaded.local_paths, desired, current)
    services.require_startable(app, _to_run(loaded, existing, options))
    if loaded.as_compose and not (existing or options.imported):
        compose_projects.require_no_begun_import(app, name)


def specs_from_file(
    loaded: LoadedStack, existing: Collection[str], options: DeployOptions
) -> dict[str, ServiceSpec]:
    """The specs that services get. A restart must not be refused for edits that it ignores."""
    kept = {
        name
        for name, treatment in options.treatments.items()
        if name in existing and treatment.keeps_settings
        if treatment is not Treatment.IDLE  # its one-off gets the file's settings
    }
    return {spec.name: spec for spec in loaded.specs() if spec.name not in kept}


def _to_run(
    loaded: LoadedStack, existing: Mapping[str, EditableService], options: DeployOptions
) -> Iterator[ApiService]:
    """The existing services that run after a deployment."""
    for spec in decode(loaded.stack.services, list[ServiceSpec]):
        if spec.name in existing and options.treatments.get(spec.name) is not Treatment.IDLE:
            yield existing[spec.name].details


def _require_backup_places(
    app: App, desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec]
) -> None:
    """Refuse services whose backup settings lack a usable location, before any change.

    The cluster refuses them too, but only after other services have been changed.
    """
    for name, spec in desired.items():
        place = volume_labels.new_place(spec, current.get(name))
        if place and not places.can_have_backups(place):
            label = volume_labels.REPOSITORY.name
            raise InvalidSpec(f"service {name}: label {label}: {places.flaw_of(place)}")
    for name, spec in desired.items():
        if reason := volume_labels.missing_place(spec, current.get(name)):
            try:
                backups = find(app.client, cluster_backups.SHOW)
            except SwarmletError:
                return  # a deployer may not ask, and has passed the check of its stack
            if backups and backups.place:
                return
            raise InvalidSpec(f"service {name}: {reason}", advice=volume_labels.GIVE_PLACE)


def _require_closed_groups(
    app: App, desired: Mapping[str, ServiceSpec], current: Mapping[str, ServiceSpec]
) -> None:
    """Refuse a new ``policy.host: closed`` on a sidecar whose main service leaves the host open.

    The cluster cannot check this, because a deployment sends the main service after its sidecars.
    """
    specs = {**current, **desired}
    for name, spec in desired.items():
        main = specs.get(sidecars.main_name(spec))
        if main and (reason := host_problem(spec.labels, main.labels)):
            message = f"{HOST.name} of {name} has no effect: {reason}"
            if not had_closed_host(spec, current.get(name)):
                raise InvalidSpec(message, why="nothing was deployed")
            app.warn(message)
