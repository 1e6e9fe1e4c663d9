"""``compose ls``, ``top``, ``images``, ``port`` and ``volumes``, in the forms that scripts read."""

import json
import re
from collections import Counter
from collections.abc import Sequence
from typing import Final

import click

from swarmlet.cli.app import App, example, pass_app
from swarmlet.cli.common.options import FORMAT, QUIET, FilterValues, list_options
from swarmlet.cli.common.services import list_stacks
from swarmlet.cli.common.table import Column, TableRow, print_table
from swarmlet.cli.compose import options as flags
from swarmlet.cli.compose.containers import ComposeContainer, list_containers
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.errors import BadValue, NoSuchObject
from swarmlet.cli.stacks.turn import read_turns
from swarmlet.client.api import RemoteError
from swarmlet.client.containers import find_container, list_processes
from swarmlet.client.typed import ask
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.images.store import ImageReference
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes.anchors import is_anchor

_PROJECT_COLUMNS: Final = (
    Column("NAME", "Name"),
    Column("STATUS", "Status"),
    Column("CONFIG FILES", "ConfigFiles", 1),
)
_IMAGE_COLUMNS: Final = (
    Column("CONTAINER", "ContainerName"),
    Column("REPOSITORY", "Repository", 1),
    Column("TAG", "Tag"),
    Column("IMAGE ID", "ShortID"),
)
_VOLUME_COLUMNS: Final = (Column("DRIVER", "Driver"), Column("VOLUME NAME", "Name"))


def _print_list(app: App, columns: Sequence[Column], rows: Sequence[TableRow], key: str) -> None:
    """Print a list as a table, or as one JSON array like Compose, whose scripts take ``.[0]``."""
    is_watched = click.get_current_context().params.get("watch")
    if app.style == "json" and not (app.quiet or is_watched):
        app.out_document(json.dumps(rows, separators=(",", ":")))
    else:
        print_table(app, columns, rows, key=key)


def _containers(app: App, names: Sequence[str]) -> list[ComposeContainer]:
    return list_containers(app.client, ComposeProject(app, names, needs_settings=False).members)


@click.command(epilog=example("swarmlet compose ls", "swarmlet compose ls -a --format json"))
@click.option("-a", "--all", "with_stopped", is_flag=True, help="Also projects that do not run.")
@list_options("name")
@pass_app
def ls(app: App, wanted: FilterValues, *, with_stopped: bool) -> None:
    """List the cluster's projects and other stacks, with the states of their containers."""
    try:
        pattern = re.compile("|".join(wanted.get("name", ())))
    except re.error as error:
        raise BadValue("--filter: the name is no regular expression", why=str(error)) from error
    stacks = list_stacks(app)
    services = [service for name in filter(pattern.search, stacks) for service in stacks[name]]
    states: dict[str, Counter[str]] = {}
    for container in list_containers(app.client, services):
        if with_stopped or not container.is_down:
            states.setdefault(stack_of(container.service.spec), Counter())[container.state] += 1
    rows = []
    for name, counts in sorted(states.items()):
        status = ", ".join(f"{state}({count})" for state, count in sorted(counts.items()))
        rows.append({"Name": name, "Status": status, "ConfigFiles": _files_of(app, name)})
    _print_list(app, _PROJECT_COLUMNS, rows, "Name")


def _files_of(app: App, stack: str) -> str:
    turns = read_turns(app, stack)
    origins = turns.origins.values() if turns else ()
    return ",".join(dict.fromkeys(file for origin in origins for file in origin.files))


@click.command(epilog=example("swarmlet compose top"))
@flags.SERVICES
@pass_app
def top(app: App, names: tuple[str, ...]) -> None:
    """List the processes of running services. If none runs, nothing is printed."""
    rows = []
    for container in _containers(app, names):
        if not container.is_down:
            owner = {"SERVICE": container.short_name, "#": str(container.number)}
            # Scripts take an empty output for a stopped project, and then copy its files.
            processes = _processes(app, container) or [{"CMD": f"({container.state})"}]
            rows += [owner | process for process in processes]
    if rows:
        titles = dict.fromkeys(
            title for row in sorted(rows, key=len, reverse=True) for title in row
        )
        print_table(app, [Column(title, title, int(title == "CMD")) for title in titles], rows)


def _processes(app: App, container: ComposeContainer) -> list[dict[str, str]]:
    if container.state != "running":
        return []
    try:
        listed = list_processes(app.client, container.task.id)
    except RemoteError as error:
        app.warn(f"the processes of {container.name} are not known: {error.message}")
        return []
    return [dict(zip(listed.titles or (), row, strict=False)) for row in listed.processes or ()]


@click.command(epilog=example("swarmlet compose images"))
@flags.SERVICES
@FORMAT
@QUIET
@pass_app
def images(app: App, names: tuple[str, ...]) -> None:
    """List the images of the project's containers."""
    rows = []
    for container in _containers(app, names):
        reference = ImageReference.parse(container.task.spec.container.image)
        details = find_container(app.client, container.task.id) if container.id else None
        image_id = details.image if details else ""
        rows.append(
            {
                "ID": image_id,
                "ShortID": image_id.removeprefix("sha256:")[:12],
                "ContainerName": container.name,
                "Repository": reference.name,
                "Tag": reference.tag,
            }
        )
    if app.quiet:
        ids = dict.fromkeys(row["ID"].removeprefix("sha256:") for row in rows)
        rows = [{"ID": image_id} for image_id in ids if image_id]
    _print_list(app, _IMAGE_COLUMNS, rows, "ID")


@click.command(epilog=example("swarmlet compose port web 80"))
@click.argument("service", type=flags.SHORT_NAME)
@click.argument("number", metavar="PORT", type=click.IntRange(1, 65_535))
@flags.INDEX
@click.option(
    "--protocol", type=click.Choice(["tcp", "udp", "sctp"], case_sensitive=False), default="tcp",
    help="Protocol of the port.",
)  # fmt: skip
@pass_app
def port(app: App, service: str, number: int, index: int, protocol: str) -> None:
    """Show the address and the port at which the nodes publish a PORT of SERVICE."""
    for container in _containers(app, [service]):
        for address, published in container.ports:
            if index in {0, container.number} and published.target_key == (protocol, number):
                app.out(f"{address}:{published.published_port}")
                return
    raise NoSuchObject(
        f"no running container of {service} publishes the port {number}/{protocol}",
        advice="swarmlet compose ps shows the ports; swarmlet forward reaches any other",
    )


@click.command(epilog=example("swarmlet compose volumes -q"))
@flags.SERVICES
@FORMAT
@QUIET
@pass_app
def volumes(app: App, names: tuple[str, ...]) -> None:
    """List the project's volumes on all nodes, also those of mounted folders."""
    project = ComposeProject(app, names, needs_settings=False)
    containers = (service.spec.task_template.container for service in project.members)
    mounted = {mount.source for container in containers for mount in container.mounts}
    listing = ask(app.client, LIST_VOLUMES, VolumeListQuery())
    for warning in listing.warnings:  # about nodes whose volumes are not known
        app.warn(warning)
    drivers = {}
    for volume in listing.volumes:
        is_own = volume.labels.get(STACK_LABEL) == project.name
        is_meant = volume.name in mounted or (is_own and not names)
        if is_meant and not is_anchor(volume.name):
            drivers[volume.name] = volume.driver or "local"
    rows = [{"Name": name, "Driver": driver} for name, driver in sorted(drivers.items())]
    print_table(app, _VOLUME_COLUMNS, rows, key="Name")
