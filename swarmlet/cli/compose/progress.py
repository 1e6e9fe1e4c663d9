"""Compose's lines about containers, by which a script sees whether a command has done something."""

from collections.abc import Collection, Generator
from contextlib import contextmanager

from swarmlet.cli.app import App
from swarmlet.cli.compose.containers import ComposeContainer, list_containers
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.stand_in import is_standing_in


@contextmanager
def reporting_starts(app: App, project: ComposeProject, names: Collection[str]) -> Generator[None]:
    """Under ``as-docker``, name the containers of these services that the block has started."""
    if not is_standing_in():
        yield
        return
    earlier = {container.task.id for container in _containers(app, project, names)}
    yield
    project.read_again()
    for container in _containers(app, project, names):
        if container.state in {"running", "exited"} and container.task.id not in earlier:
            app.note(f" Container {container.name} Started")


def report_stops(app: App, project: ComposeProject, names: Collection[str]) -> None:
    """Under ``as-docker``, print "Stopped" for each exited container.

    As in Compose, that includes those which had exited before this command.
    """
    if not is_standing_in():
        return
    for container in _containers(app, project, names):
        if container.state == "exited":
            app.note(f" Container {container.name} Stopped")


def _containers(
    app: App, project: ComposeProject, names: Collection[str]
) -> list[ComposeContainer]:
    services = [each.details for name, each in project.deployed.items() if name in names]
    return [container for container in list_containers(app.client, services) if container.id]
