"""The API, command line and dashboard agree on a service's task counts in any state."""

import msgspec
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.api.core import dashboard as board
from swarmlet.api.core import service_status, shapes
from swarmlet.api.core.json_stream import join_fragments
from swarmlet.api.core.legacy_health import health_of
from swarmlet.cli.common import services
from swarmlet.cli.service.convergence import parse_progress
from swarmlet.cli.service.why import explanation_lines
from swarmlet.client.typed import decode
from swarmlet.control import health
from swarmlet.control.task_template import TaskTemplate
from swarmlet.display.cluster import ClusterModel
from swarmlet.display.resources import services as dashboard
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.objects import NodeState, Service, TaskState
from swarmlet.model.service_health import ServiceState
from swarmlet.model.specs import Placement, RestartPolicy, UpdateConfig
from swarmlet.runtime.clock import SECOND

from tests.examples import given_few
from tests.fakes.wire import wire
from tests.fakes.world import World, a_job, a_node, a_service, result_of

NODES = ("n0", "n1", "n2")
ENDS = (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED, TaskState.SHUTDOWN)

policies = st.builds(
    RestartPolicy,
    condition=st.sampled_from(["any", "on-failure", "none"]),
    delay=st.sampled_from([0, 30 * SECOND]),
    max_attempts=st.sampled_from([0, 0, 1]),
)
orders = st.builds(UpdateConfig, parallelism=st.just(1), order=st.sampled_from(["start-first", ""]))
placements = st.builds(Placement, max_replicas=st.sampled_from([0, 1]))
wishes = st.one_of(
    st.builds(
        a_service,
        replicas=st.sampled_from([None, 0, 1, 2, 4]),
        restart=policies,
        update=orders,
        placement=placements,
    ),
    st.builds(a_job, total=st.sampled_from([None, 1, 4]), restart=policies),
)
#: What happens: agents obey, a task ends, a node goes or returns, an update begins, time passes.
steps = st.lists(
    st.one_of(
        st.just(("obey",)),
        st.tuples(st.just("end"), st.integers(0, 9), st.sampled_from(ENDS)),
        st.tuples(st.just("node"), st.sampled_from(NODES), st.sampled_from(["down", "ready"])),
        st.just(("update",)),
        st.just(("time",)),
    ),
    max_size=12,
)


@given_few(wishes, steps)
def test_api_cli_and_dashboard_report_the_same_task_counts(wish, happened):
    world = World()
    world.nodes(*map(a_node, NODES))
    world.service(wish)
    compare(world)
    for number, step in enumerate(happened):
        happen(world, wish, number, *step)
        compare(world)
        world.settle()
        compare(world)


def happen(world: World, wish: Service, number: int, what: object, *more: object) -> None:
    living = [
        t for t in world.store.tasks() if TaskState.ASSIGNED <= t.status.state <= TaskState.RUNNING
    ]
    match what, more:
        case "obey", ():
            world.obey()
        case "end", (int(at), TaskState() as end) if living:
            world.report(living[at % len(living)].id, end)
        case "node", (str(node_id), str(state)):
            world.node_state(node_id, NodeState(state))
        case "update", ():
            container = replace(wish.spec.task_template.container, image=f"app:{number + 2}")
            template = replace(wish.spec.task_template, container_spec=container)
            world.update(Service(id=wish.id, spec=replace(wish.spec, task_template=template)))
        case "time", ():
            world.pass_time(20)
        case _:
            pass


def legacy_health(world: World, shown: dict) -> dict:
    """Compute a service's health from API objects, as the client does for older managers."""
    store = world.store
    tasks = list(store.tasks())
    up_to_date = filter(TaskTemplate(store, world.found()).is_up_to_date, tasks)
    return health_of(
        shown,
        [wire(shapes.api_node(node, None, {})) for node in store.nodes()],
        [wire(shapes.api_task(task, store)) for task in up_to_date],
        [wire(shapes.api_task(task, store)) for task in tasks],
    )


def compare(world: World) -> None:
    service = world.found()
    shown = wire(shapes.api_service(service, world.store))
    shown["ServiceStatus"] = wire(result_of(service_status.task_counts(service, world.store)))
    document = service_status.health_to_json(service, world.store, detailed=False)
    shown["Health"] = msgspec.json.decode(join_fragments(document))
    details = decode(shown, ApiService)
    now = parse_progress(details)
    older = decode(shown | {"Health": shown["Health"] | {"Verdict": None}}, ApiService)
    # Older managers fail a service by a task that its running update is about to replace.
    if now.failed or not service.is_updating:
        assert parse_progress(older).failed == now.failed
    assert parse_progress(older).rolled_back == now.rolled_back
    row = board.service_row(service, result_of(health.evaluate_health(world.store, service)))
    no_tasks = ClusterModel()  # the dashboard needs none for its answer
    assert (now.running, now.desired) == (dashboard.ready_count(no_tasks, row), row.wanted)
    if not row.update:
        assert dashboard.is_converged(no_tasks, row) == now.converged
        reasons = [] if now.converged else [trouble.message for trouble in now.problems]
        assert dashboard.service_note(no_tasks, row) in (reasons or [""])
    legacy = legacy_health(world, shown)
    for key in (
        "State",
        "Converged",
        "RunningTasks",
        "DesiredTasks",
        "CompletedTasks",
        "OtherTasks",
    ):
        assert legacy[key] == shown["Health"][key]
    listed = services.format_replicas(details)
    assert f"{now.running}/{now.desired}" in listed
    lines = explanation_lines(now, details)
    assert now.summary in lines[0] or (now.desired == 0 and not now.endings)
    state = result_of(health.evaluate_health(world.store, service)).state
    if state is ServiceState.RUNNING and not service.spec.is_job:
        assert now.converged
        assert now.running == now.desired
    if service.spec.mode.replicated is not None:
        assert now.running + sum(now.others.values()) == now.desired
