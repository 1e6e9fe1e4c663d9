"""``compose stop``, ``down`` and ``rm``: services end before those that they depend on."""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, TypedDict, Unpack

import click

from swarmlet.cli import contexts
from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.limited_access import require_allowed
from swarmlet.cli.common.loose_journals import warn_of_loose_journals
from swarmlet.cli.common.loosening import warn_of_loosened_guards
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.cli.common.options import YES
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.containers import list_containers
from swarmlet.cli.compose.progress import report_stops
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import UnsupportedCommand
from swarmlet.cli.service.convergence import fetch_progress
from swarmlet.cli.stacks import lifecycle, pulled_images, secrets
from swarmlet.cli.stacks.config import load_stack
from swarmlet.cli.stacks.data import compose_command
from swarmlet.cli.stacks.history import warn_of_points
from swarmlet.cli.stacks.ordered import Waiting
from swarmlet.cli.stacks.removal import Removal, remove
from swarmlet.client.typed import ask
from swarmlet.model import capabilities
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.grants import Changes
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.hooks import PRE_STOP, hooks_of
from swarmlet.model.naming import COPY_OF_LABEL, STACK_LABEL
from swarmlet.model.sidecars import main_name_in
from swarmlet.model.specs import Mount, ServiceSpec
from swarmlet.model.stack_plans import Cleanup
from swarmlet.model.volumes.anchors import is_anchor
from swarmlet.stack.compose.outline import with_dependents
from swarmlet.stack.compose.paths import is_path_volume


@click.command(epilog=example("swarmlet compose stop", "swarmlet compose stop worker"))
@flags.SERVICES
@flags.STOP_TIMEOUT
@pass_app
def stop(app: App, names: tuple[str, ...]) -> None:
    """Stop services, each before those that it depends on. They stay stopped until start or up."""
    project = ComposeProject(app, names)
    stop_in_order(app, project, project.named or project.enabled)
    _name_absent_data(app, project, project.named or project.enabled)


def stop_in_order(app: App, project: ComposeProject, names: Iterable[str]) -> None:
    """Stop those of the services that are deployed, and wait until they have ended."""
    chosen = {name: project.deployed[name].details for name in names if name in project.deployed}
    require_allowed(app, Changes(services=tuple(service.id for service in chosen.values())))
    full_names = {service.spec.name for service in chosen.values()}
    # A sidecar ends with its main service, and cannot be stopped before it.
    own = [
        name for name, each in chosen.items() if main_name_in(each.spec.labels) not in full_names
    ]
    if not own:
        app.note(f"{project.name}: no service to stop")
    app.prints_data = False
    depends_on = _needs_in_files(project, own) if project.outline else None
    lifecycle.stop_services(app, [chosen[name] for name in own], Waiting(), depends_on)
    report_stops(app, project, chosen)
    warn_of_loose_journals(app, (each.spec for each in chosen.values()))
    _warn_of_failed_hooks(app, [each for each in chosen.values() if not each.stopped])


def _needs_in_files(project: ComposeProject, names: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Which of these deployed services each of them depends on, by their full names."""
    full = {name: project.deployed[name].details.spec.name for name in names}
    return {
        full[name]: tuple(full[need] for need in service.needs if need in full)
        for name, service in project.outline.items()
        if name in full
    }


def _warn_of_failed_hooks(app: App, services: Iterable[ApiService]) -> None:
    """Warn of each container that has stopped although its ``pre_stop`` hook failed.

    A script may rely on that hook to save data.
    """
    hooked = [each for each in services if hooks_of(each.spec.task_template, PRE_STOP)]
    for container in list_containers(app.client, hooked):
        if container.task.status.state == "shutdown" and container.task.error:
            app.warn(f"{container.name} has stopped, but {container.task.error}")


class _DownOptions(TypedDict):
    volumes: bool
    rmi: str | None
    remove_orphans: bool
    yes: bool


@click.command(epilog=example("swarmlet compose down", "swarmlet compose down -v --yes"))
@flags.SERVICES
@click.option(
    "-v", "--volumes", is_flag=True,
    help="Also remove the named and anonymous volumes with their data. Folders stay.",
)  # fmt: skip
@click.option(
    "--rmi", type=click.Choice(["local", "all"]),
    help="With all, forget the pulled images. The cluster removes unused ones by itself.",
)  # fmt: skip
@flags.REMOVE_ORPHANS
@YES
@flags.STOP_TIMEOUT
@pass_app
def down(app: App, /, names: tuple[str, ...], **how: Unpack[_DownOptions]) -> None:
    """Remove the project's services and networks, or SERVICE with those that depend on it.

    The data stays, and the next up finds it. Services of other profiles go on running.
    """
    project = ComposeProject(app, names)
    choice = _choose(app, project, how)
    if choice.volumes:
        _confirm_removal(app, choice.volumes, assume_yes=how["yes"])

    def look_again() -> Removal:
        nonlocal choice
        project.read_again()
        new = _choose(app, project, how)
        # A volume that another deployment has added since was not in the question.
        choice = new._replace(volumes=[name for name in new.volumes if name in choice.volumes])
        return _prepare(app, project, choice)

    remove(app, project.name, _prepare(app, project, choice), Waiting(), look_again)
    for volume in sorted(_listed_volumes(app) & {*choice.volumes}) if choice.volumes else ():
        app.warn(f"volume {volume} stays, since {project.name} did not create it")
    specs = {name: project.deployed[name].details.spec for name in choice.leaving}
    # The data of a rehearsal's copy goes with it.
    lasting = {name: spec for name, spec in specs.items() if COPY_OF_LABEL not in spec.labels}
    if how["volumes"]:
        _name_kept_folders(app, lasting.values())
    else:
        _name_absent_data(app, project, lasting)
    staying = [name for name in project.deployed if name not in choice.leaving]
    if staying and not names:
        app.note(f"still deployed: {', '.join(staying)}; add --profile, or --remove-orphans")


@click.command(epilog=example("swarmlet compose stop web && swarmlet compose rm -f web"))
@flags.SERVICES
@click.option("-s", "--stop", "stops", is_flag=True, help="Also services that run.")
@flags.ignored("-f", "--force", "-v", "--volumes")
@pass_app
def rm(app: App, names: tuple[str, ...], *, stops: bool) -> None:
    """Remove services that are stopped or have ended. All their volumes stay."""
    project = ComposeProject(app, names)

    def look() -> Removal:
        deployed = [name for name in project.named or project.enabled if name in project.deployed]
        leaving = [name for name in deployed if stops or not _is_active(app, project, name)]
        require_allowed(
            app, Changes(services=tuple(project.deployed[name].details.id for name in leaving))
        )
        return _prepare(app, project, _Choice(leaving))

    def look_again() -> Removal:
        project.read_again()
        return look()

    remove(app, project.name, look(), Waiting(), look_again)


class _Choice(NamedTuple):
    """The services and the volumes to remove.

    With ``is_whole``, the project's history, files and networks are removed too.
    """

    leaving: Sequence[str]
    volumes: Sequence[str] = ()
    is_whole: bool = False
    forgets_images: bool = False


def _choose(app: App, project: ComposeProject, how: _DownOptions) -> _Choice:
    """Choose the services and volumes that ``down`` removes.

    Raises RemoteError if the caller may not remove them all.
    """
    with_orphans = how["remove_orphans"] or project.is_set("COMPOSE_REMOVE_ORPHANS")
    meant = _meant_services(project, with_orphans=with_orphans)
    others = [name for name in project.deployed if name not in meant]
    # What a one-off or a finished setup has left must not keep the project's networks for ever.
    is_whole = not project.named and not any(_is_active(app, project, name) for name in others)
    staying = [] if is_whole else others
    leaving = [name for name in project.deployed if name not in staying]
    volumes = _own_volumes(app, project, meant, staying) if how["volumes"] else []
    if is_whole:
        require_allowed(
            app, Changes(stacks=(project.name,), stack_volumes=(project.name,) if volumes else ())
        )
    else:
        ids = [project.deployed[name].details.id for name in leaving]
        require_allowed(app, Changes(services=tuple(ids), volumes=tuple(volumes)))
    forgets_images = is_whole and (how["volumes"] or how["rmi"] == "all")
    return _Choice(leaving, volumes, is_whole, forgets_images)


def _meant_services(project: ComposeProject, *, with_orphans: bool) -> set[str]:
    meant = {*project.named, *with_dependents(project.outline, project.named, restarting=False)}
    return (meant or {*project.enabled}).union(project.orphans if with_orphans else ())


def _is_active(app: App, project: ComposeProject, name: str) -> bool:
    _, status = fetch_progress(app.client, project.deployed[name].details.id)
    return not status.has_ended


def _record_images(app: App, project: ComposeProject) -> None:
    """Store the digests of the images that the project's services run.

    Without them, the next ``up`` would upgrade the services that are removed, or give them a build
    that was rolled back.
    """
    services = project.deployed.values()
    pulled = pulled_images.read_pulled(app, project.name, project.deployed.values())
    pushed = pulled_images.pushed_tags(app)
    present = pulled_images.present_images(services, pulled)
    fetched = {tag: image for tag, image in present.items() if tag not in pushed}
    withdrawn = pulled_images.withdrawn_tags(app, project.name, services, pushed, pulled)
    if (record := pulled_images.as_pulled(fetched, services) | withdrawn) != pulled:
        pulled_images.write_pulled(app, project.name, record)


def _prepare(app: App, project: ComposeProject, choice: _Choice) -> Removal:
    """Build the removal, after recording the images for the next ``up`` and giving warnings."""
    stack = project.name
    kept = () if choice.forgets_images else (pulled_images.record_name(stack),)
    if kept:
        _record_images(app, project)
    details = {name: service.details for name, service in project.deployed.items()}
    files = secrets.list_stack_files(app, stack) if choice.is_whole else []
    secrets.warn_of_backup_secrets(app, files, [*details.values()])
    if not choice.leaving:
        app.note(f"{stack}: no service to remove")
    leaving = [details[name].spec for name in choice.leaving]
    warn_of_loosened_guards(app, leaving, [], when="after this removal, ")
    warn_of_loose_journals(app, leaving)
    if choice.is_whole and not choice.volumes:
        warn_of_points(app, stack)
    cleanup = Cleanup(is_whole=choice.is_whole, kept_configs=kept, volumes=tuple(choice.volumes))
    services = [details[name] for name in choice.leaving]
    return Removal(services, cleanup, _needs_in_files(project, choice.leaving))


# --- volumes ------------------------------------------------------------------------------------


def _own_volumes(
    app: App, project: ComposeProject, meant: Collection[str], staying: Collection[str]
) -> list[str]:
    """The volumes that Compose would remove with these services. Raises SwarmletError.

    Not all volumes of the stack: one that the files no longer name may be the data from before an
    upgrade, and a folder such as ``./library`` outlasts ``down -v`` under Compose.
    """
    specs = [project.deployed[name].details.spec for name in meant if name in project.deployed]
    if project.found.files:
        sources = project.sources()._replace(existing=project.existing)
        loaded = load_stack(app, sources, project.name, after="nothing was removed.")
        specs = [spec for spec in loaded.specs() if project.short_name(spec.name) in meant]
    needed = {mount.source for mount in _mounts(project.deployed[n].details.spec for n in staying)}
    patterns = [
        "[0-9]+".join(map(re.escape, re.split(r"\{\{ *\.Task\.Slot *\}\}", mount.source)))
        for mount in _mounts(specs)
        if _is_removable(mount, project.name) and mount.source not in needed
    ]
    listed = _listed_volumes(app)
    return sorted(name for name in listed if any(re.fullmatch(p, name) for p in patterns))


def _mounts(specs: Iterable[ServiceSpec]) -> list[Mount]:
    return [mount for spec in specs for mount in spec.task_template.container.mounts]


def _is_removable(mount: Mount, stack: str) -> bool:
    options = mount.volume_options
    is_external = options is None or options.labels.get(STACK_LABEL) != stack
    return not (is_external or is_path_volume(mount.source) or is_anchor(mount.source))


def _name_kept_folders(app: App, specs: Iterable[ServiceSpec]) -> None:
    """Say that the data of mounted folders stays in the cluster, and how to remove it.

    Under Compose, ``rm -r data`` would do that. Here, the next ``up`` would find the old data.
    """
    if kept := sorted({mount.source for mount in _mounts(specs) if is_path_volume(mount.source)}):
        command = " ".join(["swarmlet volume rm", *kept])
        app.note(f"the data of mounted folders stays in the cluster; to remove it: {command}")


def _name_absent_data(app: App, project: ComposeProject, names: Iterable[str]) -> None:
    """Tell the user to fetch the data folders, which guides often archive after ``down``."""
    specs = [project.deployed[name].details.spec for name in names if name in project.deployed]
    if any(is_path_volume(mount.source) for mount in _mounts(specs)):
        app.note(
            "the data of mounted folders is in the cluster; before you copy or archive them, "
            f"run: {compose_command(project.name, project.found.folder)} fetch"
        )


def _listed_volumes(app: App) -> set[str]:
    listing = ask(app.client, LIST_VOLUMES, VolumeListQuery())
    for warning in listing.warnings:  # about nodes whose volumes are not known
        app.warn(warning)
    return {volume.name for volume in listing.volumes}


def _confirm_removal(app: App, volumes: Sequence[str], *, assume_yes: bool) -> None:
    """Ask before volumes are removed, and name the cluster that they are in.

    People type this command in the folder in which they also develop.
    """
    if manager_lacks(app, capabilities.STACK_VOLUMES):
        raise UnsupportedCommand(
            "this manager's release of swarmlet cannot remove only some volumes of a stack",
            advice="leave out -v, and use swarmlet volume rm; or upgrade swarmlet on all managers",
        )
    context = app.context_selection().context
    cluster = app.path if context == contexts.DEFAULT else f"{context} ({app.path})"
    app.warn(f"this removes data from the cluster {cluster}")
    app.confirm(f"This removes {', '.join(volumes)} with all data.", assume_yes=assume_yes)
