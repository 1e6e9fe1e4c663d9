"""The progress of a service, as a command computes it from tasks."""

from swarmlet.api.core.legacy_health import health_of
from swarmlet.cli.service import convergence
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.client.typed import decode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.json_types import Json

from tests.fakes import swarm

NODES = {n["ID"]: n for n in (swarm.node("mgr-1"), swarm.node("wrk-1"))}


def progress_of(service: Json, tasks: list[Json], nodes: Json = None) -> ServiceProgress:
    health = health_of(service, (nodes or NODES).values(), tasks)
    return convergence.parse_progress(decode(service | {"Health": health}, ApiService))
