"""Finds out what the rewrite of a Compose file must know: about this machine, and the cluster."""

import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.common import tasks
from swarmlet.cli.common.limited_access import is_limited
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.service import registry
from swarmlet.cli.stacks import packing, secrets
from swarmlet.cli.stacks.absolute_paths import local_names
from swarmlet.cli.stacks.last_mounts import read_last_mounts
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.client.api import encode_filters
from swarmlet.client.typed import ask, find
from swarmlet.model.access import grants, stack_patterns
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.api.grants import LIST as LIST_GRANTS
from swarmlet.model.api.grants import GrantsQuery
from swarmlet.model.api.image_lookups import LookupQuery
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.basic_labels import NEVER, PULL
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.stack.compose.data_paths import with_postponed_paths
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.file_secrets import declared_files
from swarmlet.stack.compose.mount_items import paths_in
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.paths import (
    MAX_STACK_NAME,
    LocalPath,
    PathFacts,
    PathRecord,
    mounted_paths,
)
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.project import Project, absolute_path


def gather_facts(
    app: App,
    project: Project,
    stack: str,
    existing: Mapping[str, EditableService] | None,
    *,
    is_imported: bool = False,
) -> ComposeFacts:
    """Collect what the conversion of a valid project needs from this machine and the cluster.

    ``existing`` is None if no cluster may be asked.
    """
    facts = local_facts(project, stack)
    _require_room_in_name(facts)
    if existing is None:
        return facts
    services = {name.removeprefix(f"{stack}_"): service for name, service in existing.items()}
    facts = replace(facts, deployed={name: each.details.spec for name, each in services.items()})
    if paths_in(project.root):
        facts = _with_volumes(app, facts)
        facts = _with_paths(app, project, facts, is_imported=is_imported)
    if facts.paths.mounted:
        facts = replace(facts, never_started=_never_started(app, services))
    return replace(facts, granted_volumes=_granted_volumes(app, project, stack))


def with_only(facts: ComposeFacts, project: Project, chosen: Collection[str]) -> ComposeFacts:
    """Add that only the ``chosen`` services get the mounts which the file gives them."""
    services = node_at(project.as_written or project.root, "services").fields
    untouched = {name for name in services if fit_service_name(facts.stack, name) not in chosen}
    # The rewrite renames the services on its way.
    untouched |= {fit_service_name(facts.stack, name) for name in untouched}
    return with_postponed_paths(replace(facts, untouched=untouched))


def with_last_mounts(app: App, facts: ComposeFacts, project: Project) -> ComposeFacts:
    """Add where the services have last had their data, for a project that mounts paths."""
    if not facts.paths.remembered:
        return facts
    services = node_at(project.root, "services").fields
    names = {fit_service_name(facts.stack, name) for name in services}
    # Only the cluster's record tells of a service that does not exist.
    turns = None if facts.deployed.keys() >= names else read_turns(app, facts.stack)
    last = read_last_mounts(app, facts.deployed.values(), turns)
    prefix = f"{facts.stack}_"
    return replace(facts, last_mounts={name.removeprefix(prefix): last[name] for name in last})


def _with_paths(
    app: App, project: Project, facts: ComposeFacts, *, is_imported: bool
) -> ComposeFacts:
    remembered = remembered_paths(app, facts.stack)
    paths = facts.paths
    may_add_paths = not is_imported and len(facts.stack) <= MAX_STACK_NAME
    if may_add_paths and (absolute := local_names(app, project, facts, remembered)):
        paths = local_facts(project, facts.stack, absolute).paths
    return replace(facts, paths=with_memory(paths, project, remembered))


def _granted_volumes(app: App, project: Project, stack: str) -> set[str]:
    declared = node_at(project.root, "volumes").fields.values()
    names_others = any(volume.fields.keys() & {"external", "name"} for volume in declared)
    if not (names_others and is_limited(app)):
        return set()
    return {
        grant.value
        for grant in find(app.client, LIST_GRANTS, GrantsQuery()) or ()
        if grant.kind == grants.VOLUME.name and not grant.value.startswith(f"{stack}_")
        if stack_patterns.any_matches([grant.stack], stack)
    }


def local_facts(project: Project, stack: str, absolute: Mapping[str, str] = {}) -> ComposeFacts:
    """Collect what the conversion of a project needs to know about this machine's files."""
    mounted = {
        path: _looked_at(local, project.locate(path))
        for path, local in mounted_paths(project, absolute).items()
    }
    return ComposeFacts(
        stack,
        paths=PathFacts(project.folder, mounted),
        secret_files={
            path: packing.look_at(project.locate(path)) for path in declared_files(project.root)
        },
    )


def _require_room_in_name(facts: ComposeFacts) -> None:
    """Refuse a project name that is too long for the secrets that carry its mounted files.

    Otherwise the error would be about the names of our own secrets, and blame the user's file.
    """
    if len(facts.stack) > MAX_STACK_NAME and (facts.paths.mounted or facts.secret_files):
        raise BadValue(
            f"the name {facts.stack} has {len(facts.stack)} characters; "
            f"a project that mounts its own files can have {MAX_STACK_NAME}",
            advice="choose a shorter one; for swarmlet compose, set COMPOSE_PROJECT_NAME in .env",
        )


def _looked_at(local: LocalPath, place: str) -> LocalPath:
    return local._replace(found=packing.look_at(place), files=packing.list_files(place))


def with_memory(
    paths: PathFacts, project: Project, remembered: Mapping[str, PathRecord]
) -> PathFacts:
    """Add the stack's records to the facts, and which files sent earlier are missing here."""
    mounted = dict(paths.mounted)
    for name, record in remembered.items():
        if (path := paths.path_named(name)) in mounted:
            folder = Path(project.locate(path))
            absent = tuple(file for file in record.files if not os.path.lexists(folder / file))
            mounted[path] = mounted[path]._replace(absent=absent)
    return replace(paths, mounted=mounted, remembered=remembered)


def with_volumes_of_tags(app: App, facts: ComposeFacts, project: Project) -> ComposeFacts:
    """Add the ``VOLUME`` paths of the file's images, for a stack that is only printed."""
    services = node_at(project.root, "services").fields
    images = {name: node_at(service, "image").text for name, service in services.items()}
    # A registry's image with the name of one that is never pulled may be a stranger's.
    queries = {
        images[name]: LookupQuery(local=True)
        for name, service in services.items()
        if (facts.pull or node_at(service, "pull_policy").text) == NEVER
    }
    logins: dict[str, Mapping[str, str]] = {image: {} for image in images.values() if image}
    declared = registry.declared_volumes(app, logins, queries)
    known = {
        fit_service_name(facts.stack, name): declared[image]
        for name, image in images.items()
        if image in declared
    }
    return replace(facts, image_volumes=known)


def with_pull_option(app: App, facts: ComposeFacts, project: Project, pull: str) -> ComposeFacts:
    """Add the option ``--pull``."""
    pull = "" if pull == "policy" else pull
    services = node_at(project.root, "services").fields.values()
    policies = {pull or node_at(service, "pull_policy").text for service in services}
    # An older manager would refuse the label to a deployer, whose file it has accepted so far.
    if NEVER in policies and manager_lacks(app, PULL):
        return replace(facts, pull="missing")
    return replace(facts, pull=pull)


def with_path_options(
    facts: ComposeFacts, send: Sequence[str], no_send: Sequence[str]
) -> ComposeFacts:
    """Add the paths of ``--send`` and ``--no-send``. Raises BadValue."""
    sent = {_mounted_path("--send", typed, facts.paths) for typed in send}
    unsent = {_mounted_path("--no-send", typed, facts.paths) for typed in no_send}
    if both := sent & unsent:
        raise BadValue(f"{min(both)} is given to --send and to --no-send", advice="choose one")
    return replace(facts, paths=replace(facts.paths, send=sent, no_send=unsent))


def _mounted_path(option: str, typed: str, paths: PathFacts) -> str:
    """The mounted path that an option's value names.

    Raises BadValue if there is none. A relative value starts at the working directory, or else at
    the Compose file's folder.
    """
    for start in (os.getcwd(), paths.folder):  # noqa: PTH109
        if (path := absolute_path(typed, start)) in paths.mounted:
            return path
    if (path := paths.path_named(typed)) in paths.mounted:
        return path
    names = ", ".join(sorted(local.name for local in paths.mounted.values()))
    raise BadValue(
        f"{option} {typed}: no service mounts this path",
        advice=f"give one of {names}" if names else f"leave out {option}",
    )


def remembered_paths(app: App, stack: str) -> dict[str, PathRecord]:
    try:
        memory = secrets.read_memory(app, stack)
        return {} if memory is None else msgspec.json.decode(memory, type=dict[str, PathRecord])
    except (msgspec.MsgspecError, ValueError) as error:
        raise CliError(
            f"the config {secrets.memory_name(stack)} does not tell which paths are data",
            why=str(error),
            advice="use the release of swarmlet that deployed the stack",
        ) from error


def _with_volumes(app: App, facts: ComposeFacts) -> ComposeFacts:
    listing = ask(app.client, LIST_VOLUMES, VolumeListQuery())
    names = frozenset(volume.name for volume in listing.volumes)
    return replace(facts, volumes=names, silent_nodes=listing.silent_nodes)


def _never_started(app: App, services: Mapping[str, EditableService]) -> set[str]:
    """The services that were deployed without ``--as-compose``, and never had a container."""
    names = {
        service.details.id: name
        for name, service in services.items()
        if AS_COMPOSE_LABEL not in service.details.spec.labels
    }
    if not names:
        return set()
    all_tasks = tasks.fetch_tasks(app, encode_filters(service=[*names]))
    started = {task.service_id for task in all_tasks if task.status.container_status.container_id}
    return {names[task.service_id] for task in all_tasks if task.service_id not in started}
