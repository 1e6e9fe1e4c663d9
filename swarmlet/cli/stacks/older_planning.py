"""Runs the planner on this computer, for managers of swarmlet 0.6 and older, which have none."""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import has_older_manager, manager_lacks
from swarmlet.cli.common.services import list_exposed_services, list_stack_services
from swarmlet.cli.errors import InvalidSpec
from swarmlet.cli.service.convergence import fetch_all_progress
from swarmlet.model.api.docker.services import ApiService, EditableService
from swarmlet.model.api.plan_routes import PlanRequest
from swarmlet.model.api.wanted_stacks import LifecycleRequest, WantedStack
from swarmlet.model.https.routes import RouteRecord, declared_routes
from swarmlet.model.naming import AS_COMPOSE_LABEL
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.deployment import PlannedDeployment, plan_deployment
from swarmlet.model.stack_planning.lifecycle import plan_lifecycle
from swarmlet.model.stack_planning.ports import gets_new_port
from swarmlet.model.stack_planning.routes import changes_routes
from swarmlet.model.stack_planning.running import RunningService, RunningStack
from swarmlet.model.stack_planning.updates import typed
from swarmlet.model.volumes import writers


def plan_here(
    app: App,
    stack: str,
    wanted: WantedStack,
    existing: Mapping[str, EditableService],
    jobs_run: Collection[str] = (),
) -> PlannedDeployment:
    """Read what the planner needs, and plan a deployment. Raises SwarmletError."""
    specs = [typed(each.spec) for each in wanted.services]
    members = {name: _running(service.details) for name, service in existing.items()}
    running = RunningStack(members)
    present = running.specs
    rerouted = [spec for spec in specs if changes_routes(spec, present.get(spec.name))]
    if any(map(declared_routes, rerouted)) and has_older_manager(app, stack):
        raise InvalidSpec(
            "a manager with an older release of swarmlet cannot store HTTP routes",
            why="nothing was deployed",
            advice="upgrade swarmlet on all managers, then deploy again",
        )
    # Most deployments claim nothing new, and need no list of all services.
    if rerouted or any(gets_new_port(spec, present.get(spec.name)) for spec in specs):
        exposed = (each for each in list_exposed_services(app) if each.spec.name not in members)
        running = RunningStack(members, list(map(_running, exposed)))
    has_volumes = any(writers.written_mounts(writers.Writer.of(spec)) for spec in specs)
    return plan_deployment(
        wanted,
        running,
        _with_health(app, existing, specs),
        jobs_run=jobs_run,
        records_sharers=has_volumes and not manager_lacks(app, writers.SHARES),
    )


def plan_lifecycle_here(app: App, stack: str, wanted: LifecycleRequest) -> PlanRequest:
    """Read a stack's services, and plan their stop, start, restart or removal."""
    members = {each.spec.name: _running(each) for each in list_stack_services(app, stack)}
    return plan_lifecycle(wanted, RunningStack(members))


def _running(service: ApiService) -> RunningService:
    routes = [
        RouteRecord(
            hosts=route.hosts,
            port=route.port,
            path=route.path,
            redirect_from=route.redirect_from,
            tls=route.tls,
        )
        for route in service.endpoint.routes
    ]
    return RunningService(service.spec, service.ports, routes, service.stopped)


def _with_health(
    app: App, existing: Mapping[str, EditableService], wanted: Collection[ServiceSpec]
) -> dict[str, EditableService]:
    """The services with the health of those that may run again, or may have left a volume."""
    names = [s.name for s in wanted if AS_COMPOSE_LABEL in s.labels and s.name in existing]
    for name in sorted(existing.keys() - {spec.name for spec in wanted}):
        if writers.written_mounts(writers.Writer.of(existing[name].details.spec)):
            names.append(name)
    result = dict(existing)
    fetched = fetch_all_progress(app.client, [existing[name].details.id for name in names])
    for name, (service, _) in zip(names, fetched, strict=True):
        details = replace(existing[name].details, health=service.health)
        result[name] = existing[name]._replace(details=details)
    return result
