"""The commands of certificates, grants, images, notifications, schedules and web sessions."""

import pytest
from msgspec.structs import replace
from swarmlet.model.access.roles import ClientRole
from swarmlet.model.https.certificates import CertificateIssuers, HostCertificate
from swarmlet.model.notifications.records import (
    NotificationReceiver,
    ReceiverForm,
    ReportedProblem,
    Silence,
    SilenceScope,
)
from swarmlet.model.objects import ApiClient, RootCa, StoredImage, TaskState
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.schedules.runs import JobRun, RunState, ScheduleCursor, ScheduleStatus
from swarmlet.model.stacks import Deployment
from swarmlet.model.web import WebSession
from swarmlet.state import access, formats, images, notifications, schedules, snapshot, web
from swarmlet.state import commands as log

from tests.fakes.stacks import ANN, member
from tests.fakes.world import START, a_job, a_node, a_service
from tests.unit.state.checked import CheckedWorld

LATER = START + 10**6
CERTIFICATE = log.PutCertificate(host="shop.test", certificate=HostCertificate(), expect=0)
ISSUERS = log.PutCertificateIssuers(
    issuers=CertificateIssuers(root=RootCa(cert="", key=""), account_key="", thumbprint=""),
    expect=0,
)
GRANTS = log.PutGrants(stack="shop", values={"cpus": ("2",)}, expect=0)
SCHEDULE = log.UpdateSchedule(service_id="web", expect=0, cursor=ScheduleCursor())
LINK = WebSession(
    name="ann", role=ClientRole.VIEWER, created_at=0, expires_at=LATER, code_digest="c"
)


def add_receiver(name):
    receiver = NotificationReceiver(name=name, url=name, form=ReceiverForm.JSON)
    return log.AddReceiver(receiver=receiver)


def silence(target, until=LATER):
    return log.PutSilence(silence=Silence(scope=SilenceScope.NODE, target=target, until=until))


def new_world(level=formats.NEWEST):
    world = CheckedWorld(level)
    world.history_limit(1)
    world.nodes(a_node("n1"))
    world.service(a_job())
    return world


@pytest.fixture
def world():
    return new_world()


@pytest.mark.parametrize(
    ("level", "command"),
    [
        (formats.V0_2, SCHEDULE),
        (formats.V0_2, log.AnnotateTasks(annotations=())),
        (formats.V0_3, CERTIFICATE),
        (formats.V0_3, ISSUERS),
        (formats.V0_3, GRANTS),
        (formats.V0_3, add_receiver("a")),
        (formats.V0_3, silence("n1")),
        (formats.V0_3, log.PutWebSession(id="a", session=LINK)),
        (formats.V0_3, log.BeginDeployment(stack="shop", deployment=Deployment(id="d"))),
    ],
)
def test_a_command_is_refused_before_the_format_that_stores_it(level, command):
    world = new_world(level - 1)
    world.refusal(command)
    world.level = level
    world.ok(command)


@pytest.mark.parametrize("command", [CERTIFICATE, ISSUERS, GRANTS, SCHEDULE])
def test_a_write_is_refused_unless_it_expects_the_stored_version(world, command):
    world.refusal(replace(command, expect=1))
    world.ok(command)
    version = world.store.index
    world.refusal(command)
    world.ok(replace(command, expect=version))


def test_a_certificate_marks_its_services_as_changed_and_may_emit_an_event(world):
    command = replace(CERTIFICATE, service_ids=("gone", "web"))
    world.ok(command)
    assert (world.change.services, world.notices) == ({"web"}, [])
    world.ok(replace(command, certificate=None, expect=world.store.index, event="removed"))
    assert (dict(world.store.certificates), world.notices) == ({}, [("web", "removed", False)])


# --- grants ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("kind", "is_quota"), [("cpus", True), ("memory", True), ("port", False)])
def test_of_two_writes_that_passed_the_same_quota_check_the_second_is_refused(
    world, kind, is_quota
):
    world.ok(replace(GRANTS, values={kind: ("2",)}))
    version = world.store.index
    writes = (world.put(member(name), grants_version=version) for name in "ab")
    assert world.do(*writes) == [None, log.STALE if is_quota else None]


def test_a_deployers_service_stays_confined_while_it_exists_or_a_rollback_can_restore_it(world):
    for name, author in (("lives", None), ("lives", None), ("recorded", ANN), ("gone", None)):
        world.ok(world.put(member(name), grants_version=0, author=author))
    world.ok(log.DeleteService(id="recorded"), log.DeleteService(id="gone"))
    world.ok(world.put(member("new"), grants_version=0), world.put(member("by-admin")))
    world.ok(replace(GRANTS, values={}))
    assert access.grants_of(world.store, "shop").confined == ("lives", "recorded", "new")


def test_grants_without_values_leave_no_row(world):
    world.ok(GRANTS)
    world.ok(replace(GRANTS, values={}, expect=world.store.index))
    assert not world.store.grants


# --- images ---------------------------------------------------------------------------------------


def push(number, *tags, **fields):
    fields = {"blobs": {}, **fields}
    return log.PutImage(image=StoredImage(id=f"app@sha256:{number}", tags=tags, **fields))


def image(world, number):
    return world.store.images.get(f"app@sha256:{number}")


@pytest.mark.parametrize("is_old_cached", [False, True])
@pytest.mark.parametrize("is_new_cached", [False, True])
def test_a_tag_moves_to_the_newest_image_but_not_from_a_pushed_image_to_a_cached_one(
    world, is_old_cached, is_new_cached
):
    world.ok(push(1, "v1", "latest", cached=is_old_cached))
    world.ok(push(2, "latest", cached=is_new_cached))
    moves, old = is_old_cached or not is_new_cached, image(world, 1)
    assert old.tags == (("v1",) if moves else ("latest", "v1"))
    assert (old.version == world.store.index) is moves
    assert world.store.images.resolve("app").id == image(world, 2 if moves else 1).id


def test_a_second_push_adds_tags_and_holders_and_makes_a_cached_image_a_pushed_one(world):
    created_at = world.now
    world.ok(push(1, "a", holders=("n1",), cached=True))
    world.ok(push(1, "b", holders=("n2",)))
    updated_at = world.now
    world.ok(push(1, cached=True))
    stored = image(world, 1)
    assert (stored.tags, stored.holders, stored.cached) == (("a", "b"), ("n1", "n2"), False)
    assert (stored.created_at, stored.updated_at) == (created_at, updated_at)
    world.ok(push(1, holders=("n3",), blobs={"another": 1}))
    assert image(world, 1).holders == ("n3",)


def test_the_tags_of_an_image_are_sorted_and_a_pushed_image_never_becomes_a_cached_one(world):
    world.ok(push(1, *"hgfedcba"), push(1, cached=True))
    assert (image(world, 1).tags, image(world, 1).cached) == (tuple("abcdefgh"), False)


def test_an_image_that_is_cached_twice_does_not_count_as_pushed(world):
    world.ok(push(1, cached=True), push(1, cached=True))
    assert image(world, 1).cached


def test_an_image_has_a_limit_of_tags(world, monkeypatch):
    monkeypatch.setattr(images, "MAX_TAGS", 2)
    world.ok(push(1, "a", "b"))
    assert "at most 2 tags" in world.refusal(push(1, "c"))


def test_a_command_without_effect_does_not_raise_an_images_version(world):
    def change(**fields):
        changes = log.ImageChange(id="app@gone"), log.ImageChange(id="app@sha256:1", **fields)
        world.ok(log.ChangeImages(changes=changes))
        return image(world, 1).version == world.store.index

    world.ok(push(1, "a", "b"))
    assert change(unused_for=5)
    assert change(remove_tag="a")
    assert not change(remove_tag="a")
    assert world.store.images.resolve("app:other@sha256:1") == image(world, 1)
    assert (image(world, 1).unused_for, world.store.images.find("app", "a")) == (5, None)


def test_a_late_deletion_spares_images_that_were_pushed_or_deployed_meanwhile(world):
    world.ok(push(1, "1"), push(2, "2"), world.put(a_service("before", image="app:1")))
    decided_at = world.store.index
    world.ok(push(3))
    world.ok(world.put(a_service("after", image="app:2")), world.put(a_service("x", image="x")))
    ids = tuple(f"app@sha256:{number}" for number in range(4))
    world.ok(log.DeleteImages(ids=ids, decided_at=decided_at))
    assert tuple(stored.id for stored in world.store.images.ordered()) == ids[2:]
    world.ok(log.DeleteImages(ids=ids, decided_at=world.store.index))
    assert not world.store.images


# --- notifications --------------------------------------------------------------------------------


def problem(name, **fields):
    found = ClusterProblem(id=name, kind=ProblemKind.NODE_DOWN, object=name, reason="")
    return ReportedProblem(problem=found, **fields)


def report(world, *names):
    world.ok(log.ReportProblems(reported=tuple(map(problem, names))))
    return world.store.index


def waiting(world, receiver):
    messages = notifications.waiting_messages(world.store, world.store.receivers[receiver])
    return ["".join(entry.problem.id for entry in message.entries) for message in messages]


def deliver(world, name, **fields):
    world.ok(log.RecordDelivery(name=name, expect=world.store.receivers[name].version, **fields))
    return world.store.receivers[name]


def test_receivers_are_limited_and_differ_in_name_and_url(world, monkeypatch):
    monkeypatch.setattr(notifications, "MAX_RECEIVERS", 2)
    first = add_receiver("a").receiver
    world.ok(add_receiver("b"), add_receiver("a"))
    for fields, reason in (
        ({"url": "b"}, "a receiver a already"),
        ({"name": "c"}, "a has this URL"),
        ({"name": "c", "url": "c"}, "at most 2"),
    ):
        assert reason in world.refusal(log.AddReceiver(receiver=replace(first, **fields)))
    assert "no receiver c" in world.refusal(log.DeleteReceiver(name="c"))


def test_a_new_receiver_gets_the_open_problems_and_no_earlier_message(world):
    world.refusal(log.ReportProblems(reported=(problem("x"),)))
    world.ok(add_receiver("a"))
    world.ok(log.ReportProblems(reported=(problem("y"), problem("x"), problem("z", ended_at=1))))
    world.ok(add_receiver("b"))
    assert (waiting(world, "a"), waiting(world, "b")) == (["yxz"], ["xy"])
    world.ok(log.DeleteReceiver(name="a"))
    assert (len(world.store.outbox), len(world.store.reported_problems)) == (1, 3)
    world.ok(log.DeleteReceiver(name="b"))
    assert (len(world.store.outbox), len(world.store.reported_problems)) == (0, 0)


def test_a_problem_is_reported_once_and_forgotten_without_a_message(world):
    world.ok(add_receiver("a"))
    version = report(world, "x")
    for kind in ("reported", "updated", "forgotten"):
        world.refusal(log.ReportProblems(**{kind: (problem("x"),)}))
    world.ok(log.ReportProblems(forgotten=(problem("x", version=version),)))
    assert (waiting(world, "a"), dict(world.store.reported_problems)) == (["x"], {})


def test_a_failing_receiver_keeps_the_time_of_its_first_error_and_gets_no_message_twice(world):
    world.ok(add_receiver("a"))
    world.refusal(log.RecordDelivery(name="a", expect=0))
    world.refusal(log.RecordDelivery(name="gone", expect=0))
    first, _, since = report(world, "x"), report(world, "y"), world.now
    deliver(world, "a", error="500")
    failing = deliver(world, "a", error="503")
    assert (failing.error, failing.failing_since) == ("503", since)
    assert deliver(world, "a", delivered=first).failing_since == 0
    assert deliver(world, "a", error="500").delivered == first
    assert (waiting(world, "a"), len(world.store.outbox)) == (["y"], 1)


@pytest.mark.parametrize(("limit", "size"), [("OUTBOX_MESSAGES", 2), ("OUTBOX_ENTRIES", 4)])
def test_a_full_outbox_drops_the_oldest_messages_and_counts_them(world, monkeypatch, limit, size):
    monkeypatch.setattr(notifications, limit, size)
    world.ok(add_receiver("a"))
    world.store.index = 6  # the numbers of the messages do not sort like their keys
    *_, last = [report(world, *names) for names in ("ab", "cd", "ef", "gh")]
    assert waiting(world, "a") == ["ef", "gh"]
    assert deliver(world, "a", error="500", delivered=3).dropped == 2
    assert deliver(world, "a", delivered=last).dropped == 0


def test_waiting_messages_keep_their_order_after_a_snapshot(world):
    world.ok(add_receiver("a"))
    world.store.index = 8  # as keys, "10" sorts before "9"
    for name in "xy":
        report(world, name)
    world.store = snapshot.restore_store(snapshot.snapshot_store(world.store)())
    assert waiting(world, "a") == ["x", "y"]


def test_expired_silences_do_not_count_for_the_limit(world, monkeypatch):
    monkeypatch.setattr(notifications, "MAX_SILENCES", 2)
    world.ok(silence("ends", until=world.now + 1))
    world.ok(silence("a"), silence("b"), silence("b"), silence("c", until=world.now))
    assert sorted(world.store.silences) == ["node/a", "node/b"]
    assert "at most 2" in world.refusal(silence("c"))
    world.ok(silence("a", until=0))
    assert list(world.store.silences) == ["node/b"]


# --- schedules ------------------------------------------------------------------------------------


def run(number, state, **fields):
    return JobRun(number=number, state=state, started_at=START, **fields)


def record(world, *runs, **cursor):
    old = world.store.schedule("web")
    expect = old.version if old else 0
    world.ok(replace(SCHEDULE, expect=expect, runs=runs, cursor=ScheduleCursor(**cursor)))
    assert world.change.services == {"web"}
    return [message for _, message, _ in world.notices]


def test_each_state_change_of_a_job_run_is_announced_and_counted_once(world):
    assert record(world, run(1, RunState.RUNNING)) == ["run 1 started"]
    assert world.notices == [("web", "run 1 started", False)]
    assert record(world, run(1, RunState.FAILED)) == ["run 1 failed"]
    assert world.notices == [("web", "run 1 failed", True)]
    assert record(world) == []
    assert record(world, run(1, RunState.FAILED, log="text"), suspended=True) == ["suspended"]
    assert record(world) == ["resumed"]
    assert world.store.schedule("web").totals == {RunState.FAILED: 1}
    world.ok(replace(SCHEDULE, expect=world.store.index, cursor=None))
    assert world.store.schedule("web") is None


def test_a_removed_job_has_no_schedule(world):
    world.ok(SCHEDULE, log.DeleteService(id="web"))
    assert world.store.schedule("web") is None
    world.refusal(SCHEDULE)


def test_old_runs_are_dropped_except_open_ones_and_the_last_of_each_result(world, monkeypatch):
    monkeypatch.setattr(schedules, "RUNS_KEPT", 1)
    states = "running", "failed", "failed", "complete", "skipped", "skipped"
    record(world, *(run(number, RunState(state)) for number, state in enumerate(states)))
    assert [kept.number for kept in world.store.schedule("web").runs] == [0, 2, 3, 5]


def test_an_ended_task_is_kept_while_its_run_is_open_or_lacks_its_log(world):
    assert world.create("t", slot=1, run=1) is None
    record(world, run(1, RunState.RUNNING))
    task = world.create("t", slot=1, run=1)
    for kept, expected in (
        (run(1, RunState.STOPPING), True),
        (run(1, RunState.FAILED, task_id="t", log=None), True),
        (run(1, RunState.FAILED, task_id="t", log="saved"), False),
        (run(1, RunState.FAILED, task_id="other", log=None), False),
        (run(2, RunState.RUNNING), False),
    ):
        assert schedules.run_needs(ScheduleStatus(runs=(kept,)), task) is expected


def test_a_slot_of_a_running_job_gets_one_task_at_a_time_until_one_completes(world):
    record(world, run(1, RunState.STOPPING), run(2, RunState.RUNNING), run(3, RunState.RUNNING))
    assert world.create("t", slot=1, run=1) is world.create("t", slot=1, run=9) is None
    world.start("of-another-run", "n1", slot=1, run=3)
    for state in (TaskState.FAILED, TaskState.COMPLETE):
        world.start(state.name, "n1", slot=1, run=2)
        assert world.create("t", slot=1, run=2) is None
        world.report(state.name, state)
    assert world.create("t", slot=1, run=2) is None


# --- web sessions ---------------------------------------------------------------------------------


def login(ident, **fields):
    link = replace(LINK, **fields)
    return [log.PutWebSession(id=ident, session=s) for s in (link, replace(link, code_digest=""))]


def test_a_login_link_can_be_used_only_once(world):
    link, session = login("a")
    CheckedWorld().refusal(link)
    assert [outcome is None for outcome in world.do(session, link, link)] == [False, True, False]
    assert [outcome is None for outcome in world.do(session, session, link)] == [True, False, False]


def test_a_session_ends_with_any_change_of_its_client_and_cannot_begin_afterwards(world):
    def set_clients(*clients):
        cluster = world.store.cluster
        world.ok(
            log.PutCluster(cluster=replace(cluster, api_clients=clients), expect=cluster.version)
        )

    client = ApiClient(name="ann", serial="1", created_at=0, expires_at=LATER, roots=())
    set_clients(client)
    world.ok(*login("remote", client=client), *login("local"))
    set_clients(replace(client, role=ClientRole.VIEWER))
    assert list(world.store.web_sessions) == ["local"]
    world.refusal(login("late", client=client)[0])


def test_a_login_removes_expired_sessions_and_the_clients_oldest_beyond_the_limit(
    world, monkeypatch
):
    monkeypatch.setattr(web, "MAX_SESSIONS", 2)
    world.ok(*login("bob", name="bob"), *login("newer", created_at=2), *login("old", created_at=1))
    world.ok(*login("expires", name="eve", expires_at=world.now + 1))
    world.ok(*login("newest", created_at=3))
    assert sorted(world.store.web_sessions) == ["bob", "newer", "newest"]
    world.ok(log.DeleteWebSessions(ids=("gone", "bob")))
    assert sorted(world.store.web_sessions) == ["newer", "newest"]


def test_an_expired_session_does_not_count_for_its_clients_limit(world, monkeypatch):
    monkeypatch.setattr(web, "MAX_SESSIONS", 2)
    link, session = login("new", created_at=2)
    world.ok(*login("old"), *login("expired", created_at=1, expires_at=world.now + 1), link)
    world.ok(session)
    assert sorted(world.store.web_sessions) == ["new", "old"]
