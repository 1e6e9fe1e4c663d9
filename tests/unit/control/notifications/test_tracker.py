"""Which messages a leader queues, on a real state with a simulated clock."""

import pytest
from msgspec.structs import replace
from swarmlet.control.notifications.heartbeat import heartbeat_obstacle
from swarmlet.control.notifications.tracker import ProblemTracker
from swarmlet.control.problems.listing import find_problems
from swarmlet.control.problems.subjects import node_problem
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.notifications.records import (
    MAX_ENTRIES,
    OUTBOX_MESSAGES,
    NotificationReceiver,
    ReceiverForm,
    Silence,
    SilenceScope,
)
from swarmlet.model.objects import NodeState, TaskState
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.specs import Availability, Placement, UpdateConfig
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.commands import (
    STALE,
    AddReceiver,
    DeleteReceiver,
    DeleteService,
    PutSilence,
    RecordDelivery,
)
from swarmlet.state.notifications import waiting_messages

from tests.fakes.placement import with_volume
from tests.fakes.world import World, a_node, a_secret, a_service, result_of

ON_A = Placement(constraints=("node.id==a",))
NOWHERE = Placement(constraints=("node.id==none",))
ONE_EACH = Placement(max_replicas=1)
WEB = [("problem", "service-unhealthy/name-web")]
DOWN, UP = [("problem", "node-down/a")], [("resolved", "node-down/a")]


class WatchedWorld(World):
    def __init__(self):
        super().__init__()
        self.nodes(a_node("a"), a_node("b"))
        self.add("hook")
        self.measured = []
        self.tracker, self.seconds, self._read = ProblemTracker(), 0, 0

    def add(self, name, form=ReceiverForm.JSON):
        self.ok(AddReceiver(receiver=NotificationReceiver(name=name, url=name, form=form)))

    def silence(self, scope, target, seconds):
        until = self.now + seconds * SECOND
        self.ok(PutSilence(silence=Silence(scope=scope, target=target, until=until)))

    def decide(self):
        problems = result_of(find_problems(self.store, self.now, self.measured))
        return self.tracker.decide(self.store, problems, self.now, self.seconds)

    def messages(self, name="hook"):
        return waiting_messages(self.store, self.store.receivers[name])

    def watch(self, seconds):
        """Let time pass; return the status and ID of each entry of each new message."""
        for _ in range(seconds // 5):
            self.run()
            if command := self.decide():
                self.ok(command)
            self.pass_time(5)
            self.seconds += 5
        new = [message for message in self.store.outbox.values() if message.number > self._read]
        self._read = self.store.index
        return [[(entry.status, entry.problem.id) for entry in m.entries] for m in new]


@pytest.fixture
def world():
    return WatchedWorld()


def test_a_problem_is_reported_after_a_minute_and_its_end_once(world):
    world.node_state("a", NodeState.DOWN)
    assert (world.watch(60), world.watch(5), world.watch(600)) == ([], [DOWN], [])
    world.node_state("a", NodeState.READY)
    assert (world.watch(30), world.watch(5), world.watch(4000)) == ([], [UP], [])
    assert not world.store.reported_problems


def test_a_short_problem_causes_no_write(world):
    world.node_state("a", NodeState.DOWN)
    world.watch(50)
    world.node_state("a", NodeState.READY)
    index = world.store.index
    world.watch(300)
    assert world.store.index == index


def test_a_lost_node_with_forty_degraded_services_is_one_problem(world):
    for number in range(40):
        world.service(a_service(f"s{number}", replicas=2, placement=ONE_EACH))
    world.watch(10)
    world.node_state("a", NodeState.DOWN)
    assert world.watch(400) == [DOWN]
    assert world.messages()[0].entries[0].effect_count == 40
    world.node_state("a", NodeState.READY)
    assert world.watch(100) == [UP]


def test_an_outage_comes_before_the_lost_node_that_caused_it(world):
    world.service(a_service(placement=ON_A))
    world.watch(10)
    world.node_state("a", NodeState.DOWN)
    assert world.watch(400) == [WEB + DOWN]
    service, node = world.messages()[0].entries
    assert service.problem.title == "name-web is down: 0 of 3 tasks serve"
    assert service.problem.reason.startswith("node host-a is down; ")
    assert node.effects == ()


def test_silencing_a_node_also_silences_the_outage_that_it_causes(world):
    proxy = node_problem(ProblemKind.PROXY_FAILED, world.store.node("a"), "")
    route = ClusterProblem.of(ProblemKind.ROUTE_UNSERVED, "web", "")
    world.measured = [proxy, replace(route, caused_by=(proxy.id,))]
    world.silence(SilenceScope.NODE, "a", 600)
    assert world.watch(400) == []


def test_a_paused_update_does_not_hide_an_outage(world):
    world.fates["bad:1"] = TaskState.FAILED
    world.service(with_volume(a_service(replicas=1)))
    world.run()
    world.update(with_volume(a_service(replicas=1, image="bad:1")))
    assert world.watch(300) == [[*WEB, ("problem", "update-paused/name-web")]]


def test_an_effect_that_outlasts_its_cause_is_reported_a_minute_later(world):
    world.service(a_service(replicas=2, placement=ONE_EACH))
    world.watch(10)
    world.node_state("a", NodeState.DOWN)
    world.watch(100)
    world.nodes(a_node("a", availability=Availability.PAUSE))
    world.update(a_service(replicas=4, placement=ONE_EACH))
    assert world.watch(55) == [UP]
    assert world.watch(20) == [WEB]


def test_a_problem_that_becomes_an_outage_is_reported_once_more(world):
    world.service(a_service(replicas=3, placement=ONE_EACH))
    assert world.watch(100) == [WEB]
    messages = []
    for seconds in (20, 100, 100, 100):
        for task in world.running():
            world.report(task.id, TaskState.RUNNING, unready="its check fails")
        messages.append(world.watch(seconds))
        for task in world.running():
            world.report(task.id, TaskState.RUNNING)
        messages[-1] += world.watch(60)
        world.tracker = ProblemTracker()
    assert messages == [[], [WEB], [], []]
    (worse,) = world.messages()[-1].entries
    assert (worse.problem.title, worse.returns) == ("name-web is down: 0 of 3 tasks serve", 0)


def test_older_managers_get_no_new_kind_and_no_repeated_outage(world, monkeypatch):
    world.service(a_service(replicas=3, placement=ONE_EACH))
    assert world.watch(100) == [WEB]
    for task in world.running():
        world.report(task.id, TaskState.RUNNING, unready="its check fails")
    world.measured = [ClusterProblem.of(ProblemKind.QUORUM_AT_RISK, "cluster", "")]
    world.pass_time(30)
    monkeypatch.setattr(world.store, "format", formats.V0_3)
    for world.seconds in range(100, 300, 5):
        assert world.decide() is None
    monkeypatch.undo()
    assert world.watch(100) == [[*WEB, ("problem", "quorum-at-risk/cluster")]]


def test_draining_a_lost_node_does_not_end_its_problem(world):
    world.node_state("a", NodeState.DOWN)
    world.watch(70)
    world.nodes(a_node("a", state=NodeState.DOWN, availability=Availability.DRAIN))
    assert world.watch(300) == []


def test_problems_that_begin_close_together_share_a_message_up_to_its_limit(world):
    world.node_state("a", NodeState.DOWN)
    world.watch(15)
    for number in range(MAX_ENTRIES):
        world.service(a_service(f"s{number}", replicas=1, placement=NOWHERE))
    assert list(map(len, world.watch(80))) == [MAX_ENTRIES, 1]


def test_a_node_that_flaps_for_hours_causes_three_messages_and_one_end(world):
    messages = []
    for _ in range(60):
        for state in (NodeState.DOWN, NodeState.READY):
            world.node_state("a", state)
            messages += world.watch(120)
    assert messages == [DOWN, UP, DOWN]
    assert world.watch(300) == [UP]


def test_the_long_wait_for_the_end_of_a_returned_problem_outlasts_leaders(world):
    for state in (NodeState.DOWN, NodeState.READY, NodeState.DOWN, NodeState.READY):
        world.node_state("a", state)
        world.watch(200)
    world.node_state("a", NodeState.DOWN)
    world.watch(70)
    world.node_state("a", NodeState.READY)
    messages = []
    for _ in range(6):
        world.tracker = ProblemTracker()
        messages.append(world.watch(55))
    assert messages == [[], [], [], [], [], [UP]]


def test_brief_recurrences_of_a_problem_do_not_delay_the_message_that_it_is_resolved(world):
    for state in (NodeState.DOWN, NodeState.READY, NodeState.DOWN):
        world.node_state("a", state)
        world.watch(200)
    messages = []
    for _ in range(4):
        world.node_state("a", NodeState.READY)
        messages += world.watch(90)
        world.node_state("a", NodeState.DOWN)
        messages += world.watch(10)
    assert messages == [UP]


def test_a_slowly_starting_new_replica_does_not_keep_a_resolved_problem_open(world):
    world.service(a_service(replicas=1))
    world.run()
    for unready in ("it is busy", "", "it is busy", ""):
        world.report(world.running()[0].id, TaskState.RUNNING, unready=unready)
        world.watch(150)
    world.fates["app:1"] = TaskState.PREPARING
    world.service(a_service(replicas=2))
    assert world.watch(200) == [[("resolved", "service-unhealthy/name-web")]]


def test_a_new_leader_neither_repeats_nor_forgets(world):
    world.node_state("a", NodeState.DOWN)
    messages = []
    for state in (None, NodeState.READY):
        if state:
            world.node_state("a", state)
        for _ in range(5):
            world.tracker = ProblemTracker()
            messages += world.watch(40)
    assert messages == [DOWN, UP]


def test_a_decision_of_a_former_leader_is_refused(world):
    world.node_state("a", NodeState.DOWN)
    world.watch(60)
    late = world.decide()
    assert world.watch(5) == [DOWN]
    assert world.do(late) == [STALE]


def test_a_correction_that_has_not_started_yet_ends_no_problem(world):
    world.service(a_service(replicas=1, placement=NOWHERE))
    world.watch(70)
    world.fates["app:2"] = TaskState.PREPARING
    world.update(a_service(replicas=1, image="app:2"))
    assert world.watch(120) == []
    world.ok(DeleteService(id="web"))
    world.watch(40)
    assert world.messages()[-1].entries[0].is_removed


def test_a_rollback_is_reported_once_and_has_no_end(world):
    update = UpdateConfig(failure_action="rollback")
    world.fates["bad:1"] = TaskState.FAILED
    world.service(a_service(update=update))
    world.run()
    world.update(a_service(image="bad:1", update=update))
    world.finish()
    [[(status, ident)]] = world.watch(20)
    assert (status, ident.rpartition("/")[0]) == ("event", "service-rollback/name-web")
    world.tracker = ProblemTracker()
    assert world.watch(4000) == []


@pytest.mark.parametrize(
    ("scope", "target", "is_covered"),
    [
        (SilenceScope.CLUSTER, "", True),
        (SilenceScope.STACK, "shop", True),
        (SilenceScope.SERVICE, "name-web", True),
        (SilenceScope.NODE, "a", True),
        (SilenceScope.STACK, "blog", False),
        (SilenceScope.SERVICE, "name", False),
        (SilenceScope.NODE, "b", False),
    ],
)
def test_a_silence_defers_the_problems_in_its_scope_to_its_end(world, scope, target, is_covered):
    world.service(a_service(placement=ON_A, labels={STACK_LABEL: "shop"}))
    world.watch(10)
    world.silence(scope, target, 200)
    world.nodes(a_node("a", availability=Availability.DRAIN))
    message = [[("problem", "service-unhealthy/name-web")]]
    assert (world.watch(200), world.watch(5)) == (([], message) if is_covered else (message, []))


def test_a_reason_leaves_the_cluster_without_secrets_and_control_characters(world):
    world.secrets(a_secret(data=b"first line\nkey-material"))
    service = a_service(replicas=1, secrets=("key",))
    container = replace(service.spec.task_template.container, env=("PW=hunter2hunter2", "N=1"))
    template = replace(service.spec.task_template, container_spec=container)
    world.service(replace(service, spec=replace(service.spec, task_template=template)))
    world.fates["app:1"] = TaskState.PREPARING
    world.run()
    error = "hunter2hunter2 key-material\n\x1b[31mpg://me:p@ss@db/1 " + "é" * 1000
    world.report(world.wanted()[0].id, TaskState.PREPARING, err=error)
    world.watch(65)
    reason = world.messages()[0].entries[0].problem.reason
    assert reason.startswith("[hidden] [hidden] pg://[hidden]@db/1 é")
    assert len(reason.encode()) <= 600


def test_a_new_receiver_gets_the_open_problems_and_no_other_does(world):
    world.node_state("a", NodeState.DOWN)
    world.watch(70)
    world.add("late")
    assert [len(world.messages(name)) for name in ("hook", "late")] == [1, 1]
    world.ok(DeleteReceiver(name="hook"), DeleteReceiver(name="late"))
    assert (len(world.store.outbox), len(world.store.reported_problems)) == (0, 0)


def test_a_full_outbox_drops_the_oldest_messages_and_counts_them(world):
    for number in range(OUTBOX_MESSAGES // 2 + 1):
        world.nodes(a_node(f"n{number}", state=NodeState.DOWN))
        for step in (0, 60, 0, 30):
            world.seconds += step
            if command := world.decide():
                world.ok(command)
            if step == 60:
                world.node_state(f"n{number}", NodeState.READY)
    receiver, messages = world.store.receivers["hook"], world.messages()
    assert (len(messages), receiver.dropped) == (OUTBOX_MESSAGES, 2)
    assert messages[0].entries[0].problem.id == "node-down/n1"
    world.ok(RecordDelivery(name="hook", expect=receiver.version, delivered=messages[0].number))
    assert (len(world.store.outbox), world.store.receivers["hook"].dropped) == (199, 0)


def test_heartbeats_stop_only_if_a_problem_could_reach_nobody(world):
    world.add("beat", ReceiverForm.HEARTBEAT)
    world.node_state("a", NodeState.DOWN)
    world.watch(70)
    world.ok(RecordDelivery(name="hook", expect=world.store.receivers["hook"].version, error="no"))
    assert heartbeat_obstacle(world.store, world.now) == ""
    world.pass_time(300)
    assert heartbeat_obstacle(world.store, world.now) == "no receiver accepts messages"
    set_back = world.now - 86_400 * SECOND
    assert heartbeat_obstacle(world.store, set_back) == "no receiver accepts messages"
    world.ok(DeleteReceiver(name="hook"))
    assert heartbeat_obstacle(world.store, world.now).startswith("node host-a is down")
    world.silence(SilenceScope.NODE, "a", 60)
    assert heartbeat_obstacle(world.store, world.now) == ""


@pytest.mark.parametrize("form", [ReceiverForm.SLACK, ReceiverForm.HEARTBEAT])
def test_a_failing_receiver_is_reported_to_the_others_unless_it_is_a_heartbeat(world, form):
    """A heartbeat has its own monitor, and an open problem could stop the heartbeats for good."""
    world.add("chat", form)
    world.ok(RecordDelivery(name="chat", expect=world.store.receivers["chat"].version, error="no"))
    told = [[("problem", "receiver-failing/chat")]] * (form is ReceiverForm.SLACK)
    assert (world.watch(300), world.watch(70)) == ([], told)


@pytest.mark.parametrize(("gap", "messages"), [(30, [DOWN]), (40, [])])
def test_a_recovery_of_half_a_minute_does_not_delay_the_notification(world, gap, messages):
    world.node_state("a", NodeState.DOWN)
    world.watch(40)
    world.node_state("a", NodeState.READY)
    world.watch(gap)
    world.node_state("a", NodeState.DOWN)
    assert world.watch(10) == messages
