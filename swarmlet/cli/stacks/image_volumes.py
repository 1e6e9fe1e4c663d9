"""Gives the services of a Compose file the volumes that their images declare.

This is the last part of the rewrite, since only a look-up or a build tells which image will run.
"""

import copy
from collections.abc import Mapping

from swarmlet.cli.app import App
from swarmlet.cli.service import registry
from swarmlet.cli.stacks.changes import DesiredService
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.model.json_types import Json
from swarmlet.model.volumes.labels import POLICY


def with_image_volumes(
    app: App, loaded: LoadedStack, stack: str, desired: Mapping[str, DesiredService]
) -> LoadedStack:
    """``desired`` has the stack's services with their digests and logins."""
    if loaded.rewrite_with is None:
        return loaded
    known = {name: service for name, service in desired.items() if not service.is_unbuilt}
    logins = {_image_to_run(service): service.headers for service in known.values()}
    declared = registry.declared_volumes(app, logins)
    rewritten, decisions = loaded.rewrite_with(
        {
            name.removeprefix(f"{stack}_"): declared[image]
            for name, service in known.items()
            if (image := _image_to_run(service)) in declared
        }
    )
    for line in decisions:
        app.note(line)
    by_name = {spec["Name"]: spec for spec in rewritten.services}
    services = [_with_mounts_of(spec, by_name[spec["Name"]]) for spec in loaded.stack.services]
    return loaded._replace(stack=loaded.stack._replace(services=services))


def _image_to_run(service: DesiredService) -> str:
    """Not the tag if a digest is kept: a newer image may declare other paths."""
    if isinstance(service.digest, registry.PinnedImage):
        return service.digest.image
    spec = (
        service.existing.details.spec if service.existing and service.has_digest else service.spec
    )
    return spec.task_template.container.image


def _with_mounts_of(spec: Json, other: Json) -> Json:
    """Only the mounts and their policy are taken, since a command may have changed the rest."""
    changed = copy.deepcopy(spec)
    container = changed["TaskTemplate"]["ContainerSpec"]
    container.pop("Mounts", None)
    if mounts := other["TaskTemplate"]["ContainerSpec"].get("Mounts"):
        container["Mounts"] = mounts
    changed["Labels"].pop(POLICY.name, None)
    if policy := other["Labels"].get(POLICY.name):
        changed["Labels"][POLICY.name] = policy
    return changed
