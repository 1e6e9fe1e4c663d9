"""Gives the services of a Compose file the volumes that their images declare.

This is the last part of the rewrite, since only a look-up or a build tells which image will run.
"""

import copy
from collections.abc import Collection, Mapping

from swarmlet.cli.app import App
from swarmlet.cli.service import registry
from swarmlet.cli.stacks import anonymous_files, meaning
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.client.typed import decode
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.image_lookups import LookupQuery
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.basic_labels import PULL
from swarmlet.model.json_types import Json
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.volumes.labels import POLICY, is_opted_out
from swarmlet.stack.compose.mount_items import clean_path


def with_image_volumes(
    app: App,
    loaded: LoadedStack,
    stack: str,
    desired: Mapping[str, DesiredService],
    options: DeployOptions,
) -> LoadedStack:
    """Give a loaded stack a named volume for each ``VOLUME`` of its images.

    ``desired`` has the stack's services with their digests and logins. Raises FailedPrecondition if
    a service could lose the data at a ``VOLUME``.
    """
    if loaded.rewrite_with is None:
        return loaded
    known = {name: service for name, service in desired.items() if not service.is_unbuilt}
    logins = {_image_to_run(service): service.headers for service in known.values()}
    # A registry's image with the name of one that is never pulled may declare other paths.
    queries = {
        _image_to_run(service): LookupQuery(local=True)
        for service in known.values()
        if PULL.name in service.spec.labels
    }
    declared = registry.declared_volumes(app, logins, queries)
    changing = {name: service for name, service in known.items() if _follows_file(service, options)}
    # An import has read the volumes in the project's own engine.
    if not (options.dry or options.imported):
        declared |= _find_out(app, changing.values(), declared, options)
    rewritten, decisions = loaded.rewrite_with(
        {
            name.removeprefix(f"{stack}_"): declared[image]
            for name, service in known.items()
            if (image := _image_to_run(service)) in declared
        }
    )
    by_name = {spec["Name"]: spec for spec in rewritten.services}
    _require_lasting_files(app, known, by_name, options)
    for name, service in changing.items():
        _require_no_covered_data(app, service, decode(by_name[name], ServiceSpec))
    for line in decisions:
        app.note(line)
    services = [_with_mounts_of(spec, by_name[spec["Name"]]) for spec in loaded.stack.services]
    return loaded._replace(stack=loaded.stack._replace(services=services))


def _follows_file(service: DesiredService, options: DeployOptions) -> bool:
    treatment = options.treatments.get(service.spec.name, Treatment.UPDATE)
    return service.existing is None or not treatment.keeps_settings


def _require_lasting_files(
    app: App, known: Mapping[str, DesiredService], specs: Mapping[str, Json], options: DeployOptions
) -> None:
    """Refuse to replace anonymous volumes that have files. ``specs`` have the images' volumes."""
    renewed = []
    restarted = []
    for name, service in known.items():
        treatment = options.treatments.get(name, Treatment.UPDATE)
        if service.existing is None or treatment is Treatment.IDLE or not _expects_files(service):
            continue
        added = _targets(decode(specs[name], ServiceSpec)) - _targets(service.existing.details.spec)
        if treatment is Treatment.REPLACE or (added and not treatment.keeps_settings):
            renewed.append(name)
        elif service.update.needs_start or treatment is Treatment.RESTART:
            restarted.append(name)
    anonymous_files.require_none(app, renewed)
    anonymous_files.require_none(app, restarted, only_restarts=True)


def require_lasting_at_start(app: App, desired: Mapping[str, DesiredService]) -> None:
    """Refuse to start a service with a new definition, if it has files in anonymous volumes.

    Only complete specs, with the IDs of their networks and files, show whether it is new.
    """
    redefined = []
    for name, service in desired.items():
        if not _expects_files(service):
            continue
        update = service.update
        if update.needs_start and not update.keeps_settings and update.gets_new_tasks:
            redefined.append(name)
    anonymous_files.require_none(app, redefined)


def _expects_files(service: DesiredService) -> bool:
    """Whether the users of an existing service expect that its anonymous volumes last."""
    if service.existing is None:
        return False
    old = service.existing.details.spec
    return AS_COMPOSE_LABEL in old.labels and not (old.is_job or is_opted_out(old.labels))


def _find_out(
    app: App,
    services: Collection[DesiredService],
    declared: Collection[str],
    options: DeployOptions,
) -> dict[str, list[str]]:
    """Have an engine pull the new images that ``declared`` lacks, to read their ``VOLUME``s.

    Without its volume, a service would keep its data in a container, and lose it with that.
    """
    found: dict[str, list[str]] = {}
    answers: dict[str, registry.VolumesAnswer] = {}
    for service in services:
        image = _image_to_run(service)
        if image in declared or _keeps_its_image(service):
            continue
        name = service.spec.name
        if image not in answers:
            is_kept = name in options.known_images and options.known_images[name] is None
            is_local = PULL.name in service.spec.labels
            service_id = service.existing.details.id if service.existing else ""
            query = LookupQuery(service=service_id, pull=not (is_kept or is_local), local=is_local)
            answers[image] = registry.volumes_with_time_to_pull(app, image, service.headers, query)
        volumes, reason = answers[image]
        if volumes is not None:
            found[image] = volumes
        elif reason:
            _report_unknown(app, service, reason)
    return found


def _keeps_its_image(service: DesiredService) -> bool:
    """Whether a service's image stays the same. Then its volumes need no new look-up."""
    if service.existing is None:
        return False
    if isinstance(service.digest, registry.PinnedImage):
        return service.digest.image == service.existing.details.spec.image
    return service.has_same_image


def _report_unknown(app: App, service: DesiredService, reason: str) -> None:
    """Refuse or warn if the ``VOLUME`` paths of a service's image cannot be read.

    An image that a node may well get and run is refused. One that nobody has gets a warning, since
    it may be loaded later.
    """
    name = service.spec.name
    image = service.spec.image
    answer = service.digest
    if answer is not None and (isinstance(answer, registry.PinnedImage) or answer.is_in_registry):
        raise FailedPrecondition(
            f"cannot find out which volumes {image} declares, so service {name} could lose its "
            f"data; nothing was deployed: {reason}",
            advice=f"try again later, or run docker pull {_image_to_run(service)} on a node first",
        )
    app.warn(
        f"service {name} gets no volume for a VOLUME of {image}, which cannot be read ({reason}); "
        "deploy again when the image is there, before the service gets data"
    )


def _require_no_covered_data(app: App, service: DesiredService, new: ServiceSpec) -> None:
    """Refuse to put an empty volume where a task has data, since it began without that volume."""
    if service.existing is None:
        return
    old = service.existing.details.spec
    added = _targets(new) - _targets(service.spec) - _targets(old)
    if not added or AS_COMPOSE_LABEL not in old.labels or not meaning.has_process(app, new.name):
        return
    running = old.image
    declared = registry.declared_volumes(app, {running: service.headers}).get(running, added)
    if paths := sorted(added.intersection(map(clean_path, declared))):
        raise FailedPrecondition(
            f"service {new.name} was deployed without a volume at {', '.join(paths)}, and would "
            "not find the data that it has there; nothing was deployed",
            advice=f"save what you need with swarmlet cp {new.name}:{paths[0]} FOLDER, then run "
            f"swarmlet stop {new.name}, deploy again, and copy it back",
        )


def _targets(spec: ServiceSpec) -> set[str]:
    return {clean_path(mount.target) for mount in spec.task_template.container.mounts}


def _image_to_run(service: DesiredService) -> str:
    """The image that a service will run, with its digest if one is known.

    The tag alone may stand for a newer image, which may declare other paths.
    """
    if isinstance(service.digest, registry.PinnedImage):
        return service.digest.image
    spec = (
        service.existing.details.spec if service.existing and service.has_digest else service.spec
    )
    return spec.image


def _with_mounts_of(spec: Json, other: Json) -> Json:
    """A copy of ``spec`` with the mounts and the volume policy of ``other``.

    Nothing else is taken, since a command may have changed the rest.
    """
    changed = copy.deepcopy(spec)
    container = changed["TaskTemplate"]["ContainerSpec"]
    container.pop("Mounts", None)
    if mounts := other["TaskTemplate"]["ContainerSpec"].get("Mounts"):
        container["Mounts"] = mounts
    changed["Labels"].pop(POLICY.name, None)
    if policy := other["Labels"].get(POLICY.name):
        changed["Labels"][POLICY.name] = policy
    return changed
