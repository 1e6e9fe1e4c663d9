"""Follows the containers that exit during ``compose up``, for its options ``--abort-on-…``."""

from collections.abc import Collection
from typing import NamedTuple

from swarmlet.cli.app import App
from swarmlet.cli.compose.containers import ENDED_BY_ITSELF, exit_status, list_tasks
from swarmlet.cli.compose.project import ComposeProject
from swarmlet.cli.stand_in import is_standing_in
from swarmlet.client.api import Client
from swarmlet.display.cells import ENDED
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.docker.tasks import ApiTask


class AbortRule(NamedTuple):
    """Which exits of containers end ``compose up``.

    The command's exit status is that container's, or that of the service ``status_from``.
    """

    on_success: bool = False
    on_failure: bool = False
    status_from: str = ""


class Exits:
    """Tracks the containers that exit from now on. Create it before the deployment."""

    def __init__(
        self, app: App, project: ComposeProject, names: Collection[str], rule: AbortRule
    ) -> None:
        self._app = app
        self._project = project
        self._names = names
        self._rule = rule
        earlier = list_tasks(app.client, self._services().values())
        self._earlier = {task.id for task in earlier if task.status.state in ENDED}
        self._reported = set[str]()
        #: The first exit that the rule applies to.
        self.cause: ApiTask | None = None

    def look(self, client: Client) -> None:
        """Print new exits, and set ``cause`` to the first one that must end the command."""
        services = self._services()
        for task in self._ended(client):
            if task.id in self._reported or task.status.state not in ENDED_BY_ITSELF:
                continue
            self._reported.add(task.id)
            service = services[task.service_id]
            name = self._project.short_name(service.spec.name)
            # Compose writes this among the logs, where its scripts look for it.
            say = self._app.out if is_standing_in() else self._app.note
            say(f"{name}-{task.slot or 1} exited with code {exit_status(task)}")
            if exit_status(task):
                aborts = self._rule.on_failure
            else:
                # Others wait for a job's success, so that would stop them as soon as they start.
                is_preparation = service.spec.is_job and name != self._rule.status_from
                aborts = self._rule.on_success and not is_preparation
            if aborts and self.cause is None:
                self.cause = task

    def status(self) -> int:
        """The command's exit status, once the services have stopped."""
        if not self._rule.status_from:
            return exit_status(self.cause) if self.cause else 0
        chosen = self._project.deployed[self._rule.status_from].details.id
        own = [task for task in self._ended(self._app.client) if task.service_id == chosen]
        # A task that the deployment has replaced was stopped too, but earlier.
        deciding = [task for task in own if task.status.state in ENDED_BY_ITSELF] or own[-1:]
        return exit_status(deciding[0]) if deciding else 1

    def _services(self) -> dict[str, ApiService]:
        deployed = self._project.deployed.items()
        return {each.details.id: each.details for name, each in deployed if name in self._names}

    def _ended(self, client: Client) -> list[ApiTask]:
        tasks = list_tasks(client, self._services().values())
        ended = (t for t in tasks if t.status.state in ENDED and t.id not in self._earlier)
        return sorted(ended, key=lambda task: task.status.timestamp)
