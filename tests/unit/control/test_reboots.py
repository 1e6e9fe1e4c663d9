"""What the managers say of a node's reboot, and how they treat its tasks meanwhile."""

import msgspec
import pytest
from msgspec.structs import replace
from swarmlet.control import planned_work, reboots
from swarmlet.model.budgets import MIN_AVAILABLE
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.reboots import PROGRESS, GapKind, Reboot
from swarmlet.model.specs import Availability, Placement, UpdateConfig
from swarmlet.state.commands import DeleteNode

from tests.fakes.placement import START_FIRST, PlacementWorld, with_volume
from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_job, a_node, a_service

ON_N0 = Placement(constraints=("node.id==n0",))
MAJORITY = {MIN_AVAILABLE.name: "majority"}


class Cluster(PlacementWorld):
    """The tasks of ``service`` start on the first nodes; then the ``spare`` nodes join."""

    def __init__(self, service, nodes=1, spare=1):
        super().__init__(nodes)
        self.service(service)
        self.run()
        self.nodes(*(a_node(f"n{nodes + number}") for number in range(spare)))
        self.run()

    def outlook(self):
        return reboots.outlook(self.store, self.store.node("n0"), self.now)

    def record(self, progress, availability=Availability.ACTIVE):
        node = self.store.node("n0")
        labels = {PROGRESS.name: progress.encode()}
        self.nodes(replace(node, spec=replace(node.spec, labels=labels, availability=availability)))

    def begin(self):
        outlook = self.outlook()
        turn = Reboot(availability="active", held=outlook.held, serving=outlook.serving)
        self.record(turn, Availability.DRAIN)
        return turn

    def places(self):
        return [task.node_id for task in self.store.tasks() if task.serves]


@pytest.mark.parametrize(
    ("service", "spare", "gap"),
    [
        (a_service(replicas=1), 1, "whenever it moves"),
        (a_service(replicas=1, update=START_FIRST), 1, ""),
        (a_service(replicas=1, update=START_FIRST), 0, "until the node is back"),
        (a_service(replicas=2), 1, ""),
        (a_service(replicas=2, update=UpdateConfig(parallelism=0)), 1, "whenever it moves"),
        (a_service(replicas=2, placement=ON_N0), 1, "until the node is back"),
        (with_volume(a_service(replicas=1, update=START_FIRST)), 1, "until the node is back"),
        (a_service(replicas=None), 0, "until the node is back"),
        (a_service(replicas=None), 1, ""),
    ],
)
def test_the_plan_names_a_service_if_and_only_if_the_drain_interrupts_it(service, spare, gap):
    world = Cluster(service, spare=spare)
    assert world.outlook().interrupted == ([f"name-web, {gap}"] if gap else [])
    is_bound = gap == "until the node is back" and service.spec.mode.replicated is not None
    assert world.outlook().staying == ({"name-web"} if is_bound else set())
    world.begin()
    counts, do = [], world.do
    world.do = lambda *commands: (do(*commands), counts.append(len(world.places())))[0]
    world.go_on()
    assert "n0" not in world.places()
    assert (0 in counts) == bool(gap)
    assert (not world.places()) == (gap == "until the node is back")


@pytest.mark.parametrize(
    ("policy", "gap"), [("stay", "until the node is back"), ("move", "whenever it moves")]
)
def test_the_reboot_plan_describes_an_interruption_according_to_the_volume_policy(policy, gap):
    world = VolumeWorld()
    world.service(with_volumes("db", "data", volumes_policy=policy))
    world.rest()
    node = world.store.node(world.running("db")[0].node_id)
    outlook = reboots.outlook(world.store, node, world.now)
    assert (outlook.interrupted, outlook.held) == ([f"name-db, {gap}"], {})


@pytest.mark.parametrize(("spare", "kind"), [(0, "until-return"), (1, "while-moving")])
def test_the_api_gives_each_interruption_by_a_reboot_its_service_kind_and_text(spare, kind):
    answer = msgspec.to_builtins(Cluster(a_service(replicas=1), spare=spare).outlook())
    [text] = answer["Interrupted"]
    assert answer["Gaps"] == [{"Service": "name-web", "Kind": kind, "Text": text}]


def test_the_plan_names_a_running_job_but_the_reboot_does_not_wait_for_it():
    world = Cluster(a_service("other", replicas=0))
    world.goal = lambda _: TaskState.RUNNING
    world.service(a_job(total=1, placement=ON_N0))
    world.run()
    assert world.outlook().interrupted == ["name-web, whose tasks there are stopped"]
    assert [gap.kind for gap in world.outlook().gaps] == [GapKind.STOPPED]
    assert world.outlook().serving == {}


@pytest.mark.parametrize("update", [None, START_FIRST])
def test_a_task_with_local_data_waits_for_its_node_even_without_a_history(update):
    world = Cluster(with_volume(a_service(replicas=1, update=update)))
    world.history_limit(0)
    turn = world.begin()
    world.ok(*world.enforce().commands)
    assert not any(task.eviction for task in world.store.tasks())
    world.go_on()
    world.node_state("n0", NodeState.DOWN)
    world.elect()
    world.go_on()
    assert world.places() == []
    assert world.outlook().lacking == ["name-web (0 of 1 serve)"]
    assert world.outlook().moving == []
    world.node_state("n0", NodeState.READY)
    world.record(turn)
    world.go_on()
    assert world.places() == ["n0"]
    assert world.outlook().lacking == []


@pytest.mark.parametrize("service", [a_service(replicas=1), a_job(total=1)])
def test_a_reboot_waits_for_a_task_with_local_data_even_if_it_was_not_serving(service):
    world = Cluster(a_service("other", replicas=0), spare=0)
    world.fates["app:1"] = TaskState.STARTING
    world.service(with_volume(service))
    world.run()
    world.nodes(a_node("n1"))
    turn = world.begin()
    world.go_on()
    assert world.outlook().lacking == ["name-web (a task has not returned to its data)"]
    world.record(turn)
    world.go_on()
    assert [task.node_id for task in world.wanted()] == ["n0"]
    assert world.outlook().lacking == []


@pytest.mark.parametrize("way", ["node rm", "label-rm"])
def test_a_task_starts_elsewhere_once_its_lost_node_or_the_reboot_label_is_removed(way):
    world = Cluster(with_volume(a_service(replicas=1)))
    world.begin()
    world.go_on()
    world.node_state("n0", NodeState.DOWN)
    world.go_on()
    node = world.store.node("n0")
    if way == "node rm":
        world.ok(DeleteNode(id=node.id, expect=node.version))
    else:
        world.nodes(replace(node, spec=replace(node.spec, labels={})))
    world.go_on()
    assert world.places() == ["n1"]


def test_a_reboot_waits_for_a_replacement_task_that_is_starting_on_another_node():
    world = Cluster(a_service(replicas=1))
    world.fates["app:1"] = TaskState.STARTING
    world.begin()
    world.go_on()
    assert world.outlook().moving == ["name-web (0 of 1 serve)"]


def test_a_reboot_does_not_wait_for_a_service_that_was_scaled_down_meanwhile():
    world = Cluster(a_service(replicas=2, placement=ON_N0))
    world.begin()
    world.update(a_service(replicas=0, placement=ON_N0))
    world.go_on()
    assert world.outlook().lacking == []


def test_a_budget_holds_the_reboot_of_a_node_with_the_data_of_several_members():
    assert not Cluster(a_service(labels=MAJORITY)).outlook().waiting
    world = Cluster(with_volume(a_service(labels=MAJORITY)), nodes=3)
    assert not world.outlook().waiting
    world = Cluster(with_volume(a_service(labels=MAJORITY)))
    assert [line.split()[0] for line in world.outlook().waiting] == ["name-web.2", "name-web.3"]


@pytest.mark.parametrize(("update", "waits"), [(None, True), (START_FIRST, False)])
def test_only_a_move_that_stops_first_waits_for_the_budget(update, waits):
    world = Cluster(a_service(replicas=1, labels=MAJORITY, update=update))
    assert bool(world.outlook().waiting) == waits


def test_a_reboot_that_waits_for_a_budget_can_be_overridden():
    world = Cluster(a_service(replicas=1, labels=MAJORITY))
    assert not planned_work.due_tasks(world.store, world.found())
    world.record(Reboot())
    assert planned_work.due_tasks(world.store, world.found())


@pytest.mark.parametrize("text", ["", "yes", "[]", '{"held": 1}'])
def test_a_malformed_reboot_label_is_ignored(text):
    assert PROGRESS.read({PROGRESS.name: text}) is None
