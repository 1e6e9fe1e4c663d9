"""The engine of a Compose project as one side of an import: it stops and starts the containers."""

import hashlib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.swarm_import import helpers
from swarmlet.cli.swarm_import.core.project import (
    SOURCE,
    ProjectContainer,
    project_filter,
    start_order,
)
from swarmlet.cli.swarm_import.survey import MachineSides, all_records
from swarmlet.client.api import Client, RemoteError, encode_filters
from swarmlet.model.compose_projects import CREATED_LABEL, IMPORTED_SUFFIX, project_of
from swarmlet.model.json_types import Json

#: Seconds for which a container must have run: one that crashes also runs for a moment.
_STEADY: Final = 5.0

#: Seconds that an engine gives a container to stop, unless the container has its own number.
_GRACE: Final = 10

#: Each request needs a connection, and sshd refuses more than ten that are being opened.
_AT_ONCE: Final = 8

_NO_RESTART: Final = {"Name": "no"}


def projects_on(app: App, engine: Client, info: Json) -> list[str]:
    """The projects that have containers on an engine, or whose import from it is not finished."""
    query = encode_filters(label=[CREATED_LABEL]) | {"all": "1"}
    names = set(map(project_of, engine.get("/containers/json", query)))
    records = (store.record for store in all_records(app.client))
    names.update(record.project for record in records if record.engine == info["ID"])
    return sorted(names - {""})


class ProjectSides(MachineSides):
    """A Compose project on its engine, and the cluster."""

    def __init__(
        self, app: App, engine: Client, name: str, timeout: float | None, *, with_auth: bool
    ) -> None:
        # A cluster has one stack of a name, and so one import of a project with that name.
        digest = hashlib.sha256(name.encode()).hexdigest()[:16]
        super().__init__(app, f"compose-{digest}", timeout, with_auth=with_auth)
        self.engine = engine
        self.name = name
        self.info = engine.get("/info")

    @property
    def machine(self) -> str:
        return str(self.info["Name"])

    def connect_engine(self, *, writes: bool = False) -> None:
        self.app.note(f"starting a temporary container on {self.machine}")
        self.old = {SOURCE: helpers.open_engine(self._tasks, self.app, self.engine, writes=writes)}

    def containers(self) -> list[ProjectContainer]:
        query = encode_filters(label=project_filter(self.name)) | {"all": "1"}
        listed = filter(project_of, self.engine.get("/containers/json", query))
        inspected = filter(None, (self.engine.find(f"/containers/{c['Id']}/json") for c in listed))
        parsed = (ProjectContainer.parse(each, self.store.record.containers) for each in inspected)
        return sorted(parsed, key=lambda container: container.name)

    def stopped_containers(self) -> list[ProjectContainer]:
        """The containers that the import has stopped, or has begun to stop."""
        return [c for c in self.containers() if c.name in self.store.record.containers]

    def require_own_record(self) -> None:
        """Raise CliError if a project of this name was imported from another machine."""
        record = self.store.record
        # Podman has another ID in each answer.
        is_own = record.engine == self.info["ID"] or any(c.is_renamed for c in self.containers())
        if record.containers and not is_own:
            raise CliError(
                f"the cluster imports a project {self.name} from another machine",
                advice="end that import with --finish or --undo",
            )

    def stop(self, containers: Sequence[ProjectContainer]) -> None:
        """Stop containers, each before those that it depends on, so that no reboot starts them."""
        record = self.store.record
        record.containers |= {container.name: container.before for container in containers}
        self.store.save()
        for container in containers:
            if container.details["HostConfig"]["RestartPolicy"].get("Name") not in {"", "no"}:
                self._set_policy(container, _NO_RESTART)
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            for group in reversed(start_order(containers)):
                list(pool.map(self._stop, group))

    def _stop(self, container: ProjectContainer) -> None:
        grace = container.config.get("StopTimeout") or _GRACE
        patient = Client(self.engine.path, timeout=self.engine.timeout + max(grace, _GRACE))
        try:
            patient.post(f"/containers/{container.id}/stop")
        finally:
            patient.close()
        if not container.is_renamed:
            self._rename(container, container.name + IMPORTED_SUFFIX)

    def start(self, containers: Sequence[ProjectContainer]) -> None:
        """Restore containers' names and restart policies, and start them as they were before.

        They start in the order of their dependencies. Raises CliError.
        """
        for container in containers:
            if container.is_renamed:
                self._rename(container, container.name)
            if container.before.restart_policy != container.details["HostConfig"]["RestartPolicy"]:
                self._set_policy(container, container.before.restart_policy)
        running = [container for container in containers if container.before.runs]
        checked = [container for container in running if not container.before.is_ailing]
        failures: list[CliError] = []
        for group in start_order(running):
            conditions = [need for container in group for need in container.needs.items()]
            awaited = [c for c in checked if (c.service, "service_healthy") in conditions]
            # The others start all the same: they may do without it, and nothing else runs them.
            if not failures and (late := self._late(awaited, steady=0)):
                failures.append(self._not_running(late))
            for container in group:
                try:
                    self.engine.post(f"/containers/{container.id}/start")
                except RemoteError as error:
                    failures.append(self._not_running([container.name], error.message))
        if failures:
            raise failures[0]
        if late := self._late(checked, steady=_STEADY):
            raise self._not_running(late)

    def _late(self, containers: Sequence[ProjectContainer], *, steady: float) -> list[str]:
        """Wait until containers are healthy and stable, and name those that are not."""
        since: dict[tuple[str, str], float] = {}
        late: list[str] = []

        def states() -> dict[str, Json]:
            return {
                c.name: self.engine.get(f"/containers/{c.id}/json")["State"] for c in containers
            }

        for by_name in poll(self.app, states, self.limit and self.limit + steady):
            now = self.app.monotonic()
            late = []
            for name, state in by_name.items():
                has_lasted = now - since.setdefault((name, state["StartedAt"]), now) >= steady
                health = (state.get("Health") or {}).get("Status") or "healthy"
                if not (state["Status"] == "running" and health == "healthy" and has_lasted):
                    late.append(name)
            if not late or any(state["Status"] == "exited" for state in by_name.values()):
                return [name for name in late if by_name[name]["Status"] == "exited"]
        return late

    def _not_running(self, names: Sequence[str], why: str = "") -> DidNotConverge:
        return DidNotConverge(
            f"restored, but not running on {self.machine}: {', '.join(names)}",
            why=why,
            advice="see docker logs there; then run docker compose up -d, or this command again",
        )

    def _set_policy(self, container: ProjectContainer, policy: Json) -> None:
        self.engine.post(f"/containers/{container.id}/update", {"RestartPolicy": policy})

    def _rename(self, container: ProjectContainer, name: str) -> None:
        self.engine.post(f"/containers/{container.id}/rename", query={"name": name})
