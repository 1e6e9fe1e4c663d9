"""The worker against an engine that fails on request."""

import copy
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from unittest import mock

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from swarmlet.agent.core import lifecycle
from swarmlet.agent.tasks import monitor, prober, start_checks, store, worker
from swarmlet.agent.tasks.store import StoredTask, TaskStorage
from swarmlet.agent.tasks.worker import PARALLEL
from swarmlet.engine.client import Engine
from swarmlet.model.objects import TaskState
from swarmlet.model.serving import ServingRule
from swarmlet.model.specs import Driver, HealthConfig, Mount, VolumeOptions
from swarmlet.rpc.core.messages import Assignment, Assignments

from tests.fakes.fake_engine import Dropped, Refusal
from tests.fakes.fake_podman import FakePodman
from tests.fakes.world import named
from tests.logs import capture_logs
from tests.rig import NoPlaces, Rig, running, task, wanting
from tests.waiting import PATIENCE, eventually

UNHEALTHY = "task: non-zero exit (143): dockerexec: unhealthy container"


@pytest.fixture
async def rig(fake, directory):
    async with running(fake.socket_path, directory / "state") as rig:
        yield rig


def refuse(status: int, message: str) -> Callable[[], None]:
    def effect() -> None:
        raise Refusal(status, message)

    return effect


async def slow() -> None:
    await trio.sleep(0.02)


def drop() -> None:
    raise Dropped


async def test_starting_a_task_takes_three_engine_calls(rig, fake):
    """Create, start, inspect: more would slow the start of many. The first checks its tag."""
    first, assignment = task(), task()
    rig.assign(first)
    await rig.until(first, TaskState.RUNNING)
    fake.calls.clear()
    rig.assign(first, assignment)
    await rig.until(assignment, TaskState.RUNNING)
    calls = [c for c in fake.calls if c[0] == "POST" or c[1].endswith("/json")]
    assert [c for c in calls if c[1] != "/containers/json"] == [
        ("POST", "/containers/create"),
        ("POST", f"/containers/{rig.container_id(assignment)}/start"),
        ("GET", f"/containers/{rig.container_id(assignment)}/json"),
    ]


async def test_assigning_a_new_task_does_not_wake_the_supervisors_of_running_tasks(rig):
    old, new = task(), task()
    rig.assign(old)
    await rig.until(old, TaskState.RUNNING)
    await trio.testing.wait_all_tasks_blocked()
    with mock.patch.object(lifecycle, "next_step", wraps=lifecycle.next_step) as next_step:
        rig.assign(new)
        await rig.until(new, TaskState.RUNNING)
    assert {call.args[0].task_id for call in next_step.call_args_list} == {new.task_id}


async def test_parallel_engine_calls_stay_within_the_limit(rig, fake):
    tasks = [task() for _ in range(40)]
    with fake.fault("POST /containers", slow):
        rig.assign(*tasks)
        for assignment in tasks:
            await rig.until(assignment, TaskState.RUNNING)
    creates = PARALLEL // 3
    assert 2 <= fake.most_at_once <= PARALLEL + creates


async def test_a_create_whose_response_is_lost_makes_only_one_container(rig, fake):
    assignment = task()
    real = fake._create
    lost: list[str] = []

    def create(name: str, body: dict[str, object]) -> dict[str, object]:
        answer = real(name, body)
        if not lost:
            lost.append(name)
            raise Dropped
        return answer

    fake._create = create
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    assert lost
    assert len(fake.containers) == 1


async def test_a_start_is_retried_after_a_dropped_connection(rig, fake):
    assignment = task()
    with fake.fault("POST .*/start", drop):
        rig.assign(assignment)
        await eventually(lambda: fake.count("POST .*/start") >= 2)
        assert max(rig.states(assignment.task_id)) is TaskState.STARTING
    await rig.until(assignment, TaskState.RUNNING)


async def test_an_engine_error_at_create_rejects_the_task(rig, fake):
    assignment = task()
    with fake.fault("POST /containers/create", refuse(500, "no space left on device")):
        rig.assign(assignment)
        status = await rig.until(assignment, TaskState.REJECTED)
    assert status.err == "no space left on device"


@pytest.mark.parametrize(
    ("api", "state", "err"),
    [
        ("1.45", TaskState.RUNNING, ""),
        ("1.44", TaskState.REJECTED, "volume-subpath needs Docker Engine 26.0 or newer"),
    ],
)
async def test_a_subpath_of_shared_storage_is_rejected_on_an_engine_that_would_ignore_it(
    fake, directory, api, state, err
):
    """An older engine would mount the whole volume."""
    fake.api_version = api
    folder = VolumeOptions(subpath="mine", driver_config=Driver(options={"type": "nfs"}))
    assignment = task(
        mounts=(Mount(type="volume", source="all", target="/v", volume_options=folder),)
    )
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(assignment)
        assert (await rig.until(assignment, state)).err == err


async def test_a_task_runs_with_a_warning_if_its_volume_has_other_options(rig, fake):
    fake.volumes["data"] = {"Driver": "local", "Options": {"device": ":/old"}}
    options = VolumeOptions(driver_config=Driver(options={"device": ":/new"}))
    assignment = task(
        mounts=(Mount(type="volume", source="data", target="/v", volume_options=options),)
    )
    rig.assign(assignment)
    warning = (await rig.until(assignment, TaskState.RUNNING)).err
    assert warning == "volume data already exists with other options (device)"


@pytest.mark.parametrize(
    "message",
    [
        "iptables: No chain/target/match by that name.",
        "iptables v1.8.9 (nf_tables): Chain 'DOCKER' does not exist",
        "iptables v1.8.9 (legacy): Couldn't load target `DOCKER-ISOLATION-STAGE-1':No such file",
    ],
)
async def test_a_task_is_retried_while_the_engine_lacks_its_firewall_rules(rig, fake, message):
    """After firewalld has flushed them, the engine publishes no port until it is restarted."""
    error = f"driver failed programming external connectivity: {message}"
    assignment = task()
    with fake.fault("POST .*/start", refuse(500, error)):
        rig.assign(assignment)
        await eventually(lambda: fake.count("POST .*/start") >= 2)
    await rig.until(assignment, TaskState.RUNNING)


@pytest.mark.parametrize(
    ("call", "state"),
    [("/containers/create", TaskState.PREPARING), (".*/start", TaskState.STARTING)],
)
async def test_a_task_that_cannot_go_on_reports_the_cause_until_it_runs(
    rig, fake, monkeypatch, call, state
):
    monkeypatch.setattr(worker, "OBSTACLE_AFTER", 0)
    assignment = task()
    with fake.fault(f"POST {call}", refuse(500, "iptables: No chain/target/match by that name.")):
        rig.assign(assignment)
        status = await eventually(lambda: (s := rig.status(assignment.task_id)) and s.err and s)
        assert (status.state, "firewall rules" in status.err) == (state, True)
    assert not (await rig.until(assignment, TaskState.RUNNING)).err


async def test_only_an_oom_killed_task_is_reported_to_the_usage_collector(rig, fake):
    killed, failed = task(), task()
    rig.assign(killed, failed)
    for assignment in (killed, failed):
        await rig.until(assignment, TaskState.RUNNING)
        fake.end(rig.container_id(assignment), 137, oom=assignment is killed)
        await rig.until(assignment, TaskState.FAILED)
    assert [noted.task_id for noted in rig.out_of_memory] == [killed.task_id]


async def test_an_exit_during_a_gap_in_the_event_stream_is_noticed(rig, fake):
    assignment, other = task(), task()
    rig.assign(assignment, other)
    await rig.until(assignment, TaskState.RUNNING)
    await rig.until(other, TaskState.RUNNING)
    with fake.fault("GET /containers/json", drop):
        fake.cut_streams()
        fake.end(rig.container_id(assignment), 3)
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.err == "task: non-zero exit (3)"
    fake.end(rig.container_id(other), 0)
    await rig.until(other, TaskState.COMPLETE)


async def test_the_worker_follows_the_api_version_of_a_replaced_engine(rig, fake):
    """Engine 20.10 is upgraded to 29, which has dropped API 1.41, and downgraded again."""
    await eventually(lambda: rig.engine_lives == ["1.41"])
    for fake.oldest_api, fake.api_version in (("1.44", "1.52"), ("1.12", "1.41")):
        fake.cut_streams()
        lives = len(rig.engine_lives)
        await eventually(lambda lives=lives: len(rig.engine_lives) > lives)
    assert rig.engine_lives == ["1.41", "1.47", "1.41"]
    rig.assign(assignment := task())
    await rig.until(assignment, TaskState.RUNNING)


async def test_a_task_that_dies_with_its_engine_is_reported_as_halted(rig, fake):
    """A stopping engine still sends events, but answers no requests."""
    assignment, other = task(), task()
    rig.assign(assignment, other)
    await rig.until(assignment, TaskState.RUNNING)
    await rig.until(other, TaskState.RUNNING)
    with fake.fault("GET", drop):
        fake.end(rig.container_id(assignment), 143)
        await eventually(lambda: rig.places.halted == {assignment.task_id})
        status = await rig.until(assignment, TaskState.RUNNING)
        assert status.halted
        assert status == rig.reports[-1][1]
    assert not (await rig.until(other, TaskState.RUNNING)).halted


async def test_a_stale_inspection_does_not_mark_an_exited_container_as_running(rig, fake):
    """The container ended between the inspection and its response."""
    assignment = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(assignment)
    await rig.until(assignment, TaskState.STARTING)
    await eventually(lambda: fake.of(assignment.task_id)["State"]["Running"])
    real, exited = fake._of_container, trio.Event()

    def inspect(method: str, path: str) -> object:
        seen = copy.deepcopy(real(method, path))
        if not exited.is_set():
            exited.set()
            fake.end(rig.container_id(assignment), 143)
        else:
            raise Dropped
        return seen

    fake.health(rig.container_id(assignment), "healthy")
    await rig.until(assignment, TaskState.RUNNING)
    fake._of_container = inspect
    fake.health(rig.container_id(assignment), "healthy")
    await eventually(lambda: fake.count("GET .*/json") > 5)
    assert exited.is_set()
    assert rig.places.halted == {assignment.task_id}
    assert (await rig.until(assignment, TaskState.RUNNING)).halted


@pytest.fixture
def quick_probes(monkeypatch):
    monkeypatch.setattr(monitor, "PROBE_EVERY", 0.02)
    monkeypatch.setattr(monitor, "PROBE_AGAIN", 0.02)
    monkeypatch.setattr(monitor, "PROBE_TIMEOUT", 2.0)


async def test_the_worker_resyncs_after_a_hung_engine_recovers(quick_probes, rig, fake):
    """The engine accepts connections and keeps the event stream open, but sends nothing."""
    assignment, other = task(), task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    await eventually(lambda: not rig.worker.engine_downtime())
    thaw = trio.Event()
    with fake.fault("", thaw.wait):
        await eventually(lambda: rig.worker.engine_downtime() > 1)
        fake.end(rig.container_id(assignment), 3, silent=True)
        rig.assign(other)
    thaw.set()
    await rig.until(assignment, TaskState.FAILED)  # the resync finds the missed exit
    await rig.until(other, TaskState.RUNNING)
    await eventually(lambda: not rig.worker.engine_downtime())


async def test_a_slow_engine_keeps_its_event_stream(quick_probes, rig, fake):
    """A machine that is short of CPU must not cause a resync."""
    assignment = task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    listings, pings = fake.count("GET /containers/json"), fake.count("GET /_ping")
    with fake.fault("", slow):
        await eventually(lambda: fake.count("GET /_ping") > pings + 5)
    assert fake.count("GET /containers/json") == listings
    assert not rig.worker.engine_downtime()


async def test_a_slow_inspect_of_one_task_delays_no_other(rig, fake):
    assignment, other = task(), task()
    rig.assign(assignment, other)
    await rig.until(assignment, TaskState.RUNNING)
    await rig.until(other, TaskState.RUNNING)
    with fake.fault(f"GET .*{rig.container_id(assignment)}", trio.sleep_forever):
        fake.end(rig.container_id(assignment), 1)
        fake.end(rig.container_id(other), 1)
        await rig.until(other, TaskState.FAILED)
        assert rig.states(assignment.task_id)[-1] is TaskState.RUNNING


async def test_one_inspection_of_a_local_image_shows_its_age_and_its_volumes(rig, fake):
    fake.image_details["busybox:lab"] = {"Config": {"Volumes": {"/data": {}}}}
    assignment = task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    (container,) = fake.containers.values()
    assert "OomScoreAdj" not in container["HostConfig"]
    assert fake.count("GET /images/busybox:lab/json") == 1


async def test_one_pull_serves_all_tasks_of_an_image(rig, fake):
    fake.registry["web:2"] = ""
    tasks = [task(image="web:2") for _ in range(5)]
    with fake.fault("POST /images/create", slow):
        rig.assign(*tasks)
        for assignment in tasks:
            await rig.until(assignment, TaskState.RUNNING)
    assert fake.count("POST /images/create") == 1


@pytest.mark.parametrize("has_emulator", [False, True])
async def test_a_task_is_rejected_before_its_start_if_the_node_cannot_run_its_architecture(
    rig, fake, tmp_path, monkeypatch, has_emulator
):
    monkeypatch.setattr(start_checks, "HANDLERS", tmp_path)
    if has_emulator:
        (tmp_path / "qemu-s390x").write_text("enabled\nmagic 7f454c460202\n")
    fake.registry["web:2"] = ""
    fake.image_details["web:2"] = {"Architecture": "s390x"}
    held = task(image="web:2", desired=TaskState.READY)
    rig.assign(held)
    status = await rig.until(held, TaskState.READY if has_emulator else TaskState.REJECTED)
    assert has_emulator or status.err.startswith("image web:2 is for s390x, but this node is ")


async def test_a_pull_that_fails_midway_rejects_the_task(rig, fake):
    fake.registry["web:2"] = "unexpected EOF"
    assignment = task(image="web:2")
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.REJECTED)
    assert status.err == "No such image: web:2: unexpected EOF"


async def test_an_image_that_is_still_missing_after_its_pull_rejects_the_task(rig, fake):
    """The image is for another platform, so further pulls would not help."""
    assignment = task()
    with fake.fault("POST /containers/create", refuse(404, "No such image: busybox:lab")):
        rig.assign(assignment)
        await rig.until(assignment, TaskState.REJECTED)
    assert fake.count("POST /containers/create") == 2


async def test_a_pull_is_cancelled_when_its_task_is_shut_down(rig, fake):
    fake.registry["web:2"] = ""
    assignment = task(image="web:2")
    with fake.fault("POST /images/create", trio.sleep_forever):
        rig.assign(assignment)
        await eventually(lambda: fake.count("POST /images/create") == 1)
        rig.assign(wanting(assignment, TaskState.SHUTDOWN))
        await rig.until(assignment, TaskState.SHUTDOWN)


async def test_a_task_runs_once_healthy_and_fails_once_unhealthy(rig, fake):
    assignment = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(assignment)
    await rig.until(assignment, TaskState.STARTING)
    await eventually(lambda: rig.container_id(assignment))
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.health(fake_id, "healthy")
    await rig.until(assignment, TaskState.RUNNING)
    fake.health(fake_id, "unhealthy")
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.err == UNHEALTHY
    assert fake.count("POST .*/stop") == 1


async def test_a_failing_check_is_reported_before_it_ends_the_task(rig, fake):
    """The engine sends no event for it."""
    check = HealthConfig(test=("CMD", "true"), interval=1_000_000)
    assignment = task(healthcheck=check, env=("DB_PASSWORD=hunter22",))
    rig.assign(assignment)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.record_check(fake_id, 7, "hunter22 is wrong\n")
    text = await eventually(lambda: rig.status(assignment.task_id).failed_check)
    assert text == "health check failed (exit code 7): *** is wrong"
    fake.health(fake_id, "healthy")
    running_status = await rig.until(assignment, TaskState.RUNNING)
    assert running_status.failed_check == ""
    fake.health(fake_id, "unhealthy", "no database")
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.reason == f"health check failed (exit code 1): no database; {UNHEALTHY}"
    before_stop = msgspec.structs.replace(running_status, failed_check=status.failed_check)
    assert (assignment.task_id, before_stop) in rig.reports


async def test_an_unhealthy_task_fails_even_if_it_exits_with_0(rig, fake):
    assignment = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(assignment)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    with fake.fault("POST .*/stop", lambda: fake.end(fake_id, 0)):
        fake.health(fake_id, "unhealthy")
        assert (
            await rig.until(assignment, TaskState.FAILED)
        ).err == "dockerexec: unhealthy container"


async def test_a_task_outlives_a_pause_and_fails_if_it_stays_unhealthy(rig, fake):
    assignment = task(
        healthcheck=HealthConfig(test=("CMD", "true"), interval=10_000_000, retries=1)
    )
    rig.worker._watcher._was_paused = was_paused = mock.Mock(return_value=True)
    rig.assign(assignment)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.health(fake_id, "unhealthy")
    await eventually(lambda: was_paused.call_count > 2)
    assert not fake.count("POST .*/stop")
    was_paused.return_value = False
    assert (await rig.until(assignment, TaskState.FAILED)).err == UNHEALTHY


async def test_the_agent_triggers_the_health_checks_of_podman_without_systemd(directory):
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), running(podman.socket_path, directory / "state") as rig:
        assignment = task(healthcheck=HealthConfig(test=("CMD", "true"), interval=1_000_000))
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        podman.healthy = False
        assert (await rig.until(assignment, TaskState.FAILED)).err == UNHEALTHY


EARLY = HealthConfig(
    test=("CMD", "true"),
    interval=50_000_000,
    retries=1,
    start_period=10**13,
    start_interval=1_000_000,
)


@pytest.fixture
def agents_check(fake, monkeypatch):
    """The check that the agent runs by itself, which fails. The engine gets the agent's clock."""
    check = mock.AsyncMock(return_value=(1, "", None))
    monkeypatch.setattr(prober, "run_check", check)
    fake._now = lambda: datetime.now(UTC).isoformat()
    return check


async def test_an_engine_without_start_intervals_does_not_delay_a_task(agents_check, rig, fake):
    """Such an engine also forgives the later failures, because it has seen no check pass."""
    assignment = task(healthcheck=EARLY)
    rig.assign(assignment)
    await eventually(lambda: agents_check.call_count > 2)
    assert max(rig.states(assignment.task_id)) is TaskState.STARTING
    fake.record_check(rig.container_id(assignment), 1, "not yet")
    await eventually(lambda: rig.status(assignment.task_id).failed_check)
    agents_check.return_value = 0, "", None
    assert (await rig.until(assignment, TaskState.RUNNING)).failed_check == ""
    fake.record_check(rig.container_id(assignment), 1, "no database")
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.reason == f"health check failed (exit code 1): no database; {UNHEALTHY}"


@pytest.mark.parametrize(
    ("api", "check"),
    [
        ("1.44", EARLY),
        ("1.43", replace(EARLY, start_period=0)),
        ("1.43", replace(EARLY, start_interval=EARLY.interval)),
    ],
)
async def test_the_agent_runs_no_early_check_without_need(
    agents_check, fake, directory, api, check
):
    fake.api_version = api
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(task(healthcheck=check))
        await eventually(lambda: fake.count("GET /containers/.+/json") > 1)
    assert not agents_check.called


async def test_the_agents_early_health_checks_stop_once_the_engine_reports_healthy(
    agents_check, rig, fake
):
    assignment = task(healthcheck=EARLY)
    rig.assign(assignment)
    await eventually(lambda: agents_check.called)
    fake.health(rig.container_id(assignment), "healthy")
    await rig.until(assignment, TaskState.RUNNING)
    checks, inspections = agents_check.call_count, fake.count("GET .*/json")
    await eventually(lambda: fake.count("GET .*/json") > inspections)
    assert agents_check.call_count == checks


async def test_a_stop_that_the_engine_refuses_is_tried_again_and_logged_once(rig, fake):
    """A process that hangs in the kernel cannot be killed yet, which is not the agent's bug."""
    assignment = task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    zombie = refuse(500, "container 5 PID 7 is zombie and can not be killed")
    with capture_logs() as logs:
        with fake.fault("POST .*/stop", zombie):
            rig.assign(wanting(assignment, TaskState.SHUTDOWN))
            await eventually(lambda: fake.count("POST .*/stop") > 2)
        await rig.until(assignment, TaskState.SHUTDOWN)
    loud = [entry["event"] for entry in logs if entry["log_level"] != "info"]
    assert loud == ["engine-refused"]


async def test_a_container_that_exits_is_not_reported_as_unhealthy(rig, fake):
    """Engines mark every ended container that has a health check as unhealthy."""
    assignment = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(assignment)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.end(fake_id, 3)
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.err == "task: non-zero exit (3)"


async def test_a_container_removed_by_hand_fails_its_task(rig, fake):
    assignment = task()
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    fake._remove(fake.of(assignment.task_id))
    status = await rig.until(assignment, TaskState.FAILED)
    assert status.err


async def test_saved_tasks_do_not_start_before_a_manager_sends_assignments(fake, directory):
    assignment, other = task(), task(desired=TaskState.READY)
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(assignment, other)
        await rig.until(assignment, TaskState.RUNNING)
        await rig.until(other, TaskState.READY)
    fake.end(fake.of(assignment.task_id)["Id"], 1)
    fake.containers.pop(fake.of(other.task_id)["Id"])
    async with running(fake.socket_path, directory / "state", full=False) as rig:
        # Exits are reported at once; starts wait.
        await rig.until(assignment, TaskState.FAILED)
        assert fake.count("POST /containers/create") == 2
        rig.assign(wanting(other, TaskState.RUNNING), full=True)
        await rig.until(other, TaskState.RUNNING)


async def test_a_node_without_managers_runs_its_saved_tasks(fake, directory):
    assignment = task()
    with fake.fault("POST /containers/create", trio.sleep_forever):
        async with running(fake.socket_path, directory / "state") as rig:
            rig.assign(assignment)
            await rig.until(assignment, TaskState.PREPARING)
    async with running(fake.socket_path, directory / "state", full=False, alone_after=0) as rig:
        await rig.until(assignment, TaskState.RUNNING)


async def test_saved_tasks_wait_until_a_reachable_leader_has_accepted_the_node(fake, directory):
    """This machine may be a clone of another that runs the same tasks."""
    assignment = task()
    with fake.fault("POST /containers/create", trio.sleep_forever):
        async with running(fake.socket_path, directory / "state") as rig:
            rig.assign(assignment)
            await rig.until(assignment, TaskState.PREPARING)
    tried = fake.count("POST /containers/create")
    engine = Engine(fake.socket_path)
    async with trio.open_nursery() as nursery:
        rig = Rig(engine, directory / "state", alone_after=0)
        rig.undecided = True
        await nursery.start(rig.worker.run)
        await eventually(lambda: rig.asked > 2)
        assert fake.count("POST /containers/create") == tried
        rig.undecided = False  # the leader is gone
        await rig.until(assignment, TaskState.RUNNING)
        nursery.cancel_scope.cancel()


class Disk:
    """Makes saves of the task file block while it is ``closed``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.writes = 0
        self._open = threading.Event()
        self._open.set()
        real = TaskStorage.save

        def save(storage: TaskStorage, kept: list[StoredTask]) -> None:
            self._open.wait(PATIENCE)
            real(storage, kept)
            self.writes += 1

        monkeypatch.setattr(TaskStorage, "save", save)

    @contextmanager
    def closed(self) -> Iterator[None]:
        self._open.clear()
        try:
            yield
        finally:
            self._open.set()


@pytest.fixture
def disk(monkeypatch):
    return Disk(monkeypatch)


async def test_a_task_is_on_disk_before_its_container_starts(
    rig, fake, directory, disk, monkeypatch
):
    """Power may fail at any moment, and the node may then boot without managers.

    The record needs the desired state and the engine's incarnation, or the exit would seem the
    task's own fault. One write serves all waiting tasks.
    """
    monkeypatch.setattr(store, "PERSIST_TIMEOUT", 600)  # a busy machine is no disk that hangs
    held, late = task(desired=TaskState.READY), list[int]()

    def check_disk() -> None:
        kept = TaskStorage(directory / "state").load()
        ready = [t for t in kept if t.task.desired is TaskState.RUNNING and t.seen_in]
        late.append(fake.count("POST .*/start") - len(ready))

    rig.assign(held)
    await rig.until(held, TaskState.READY)
    tasks = [wanting(held, TaskState.RUNNING), *(task() for _ in range(20))]
    with fake.fault("POST .*/start", check_disk):
        with disk.closed():
            rig.assign(*tasks)
            await eventually(lambda: len(fake.containers) == len(tasks))
            assert fake.count("POST .*/start") == 0
            before = disk.writes
        for assignment in tasks:
            await rig.until(assignment, TaskState.RUNNING)
    assert max(late) <= 0
    assert disk.writes - before < len(tasks)


async def test_the_order_to_stop_is_on_disk_before_the_signal(rig, fake, directory, monkeypatch):
    """A daemon that dies in between would leave an exit that looks like the task's own."""
    monkeypatch.setattr(store, "PERSIST_TIMEOUT", 600)
    monkeypatch.setattr(store, "SAVE_EVERY", 600)
    assignment, on_disk = task(), list[TaskState]()

    def read_disk() -> None:
        on_disk.extend(kept.task.desired for kept in TaskStorage(directory / "state").load())

    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    with fake.fault("POST .*/stop", read_disk):
        rig.assign(wanting(assignment, TaskState.SHUTDOWN))
        await rig.until(assignment, TaskState.SHUTDOWN)
    assert on_disk == [TaskState.SHUTDOWN]


async def test_a_task_starts_and_stops_even_if_the_disk_hangs(rig, disk, monkeypatch):
    monkeypatch.setattr(store, "PERSIST_TIMEOUT", 0.02)
    assignment = task()
    with disk.closed():
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        rig.assign(wanting(assignment, TaskState.SHUTDOWN))
        await rig.until(assignment, TaskState.SHUTDOWN)


async def test_fresh_assignments_override_the_tasks_loaded_from_disk_at_startup(fake, directory):
    kept, dropped = task(), task()
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(kept, dropped)
        await rig.until(kept, TaskState.RUNNING)
        await rig.until(dropped, TaskState.RUNNING)
    engine = Engine(fake.socket_path)
    async with trio.open_nursery() as nursery:
        rig = Rig(engine, directory / "state")
        rig.assign(kept, full=True)
        await nursery.start(rig.worker.run)
        await rig.until(kept, TaskState.RUNNING)
        await eventually(lambda: len(fake.containers) == 1)
        assert fake.of(kept.task_id)["State"]["Running"]
        nursery.cancel_scope.cancel()


async def test_orphaned_containers_are_removed_only_after_a_full_assignment(fake, directory):
    orphan, known = task(slot=5), task(slot=5)
    async with running(fake.socket_path, directory / "one") as rig:
        rig.assign(orphan)
        await rig.until(orphan, TaskState.RUNNING)
    async with running(fake.socket_path, directory / "two", full=False, alone_after=0) as rig:
        rig.assign(known)
        await rig.until(known, TaskState.RUNNING)
        assert len(fake.containers) == 2
        rig.assign(known, full=True)
        await eventually(lambda: len(fake.containers) == 1)
        assert fake.of(known.task_id)["State"]["Running"]


async def test_registry_credentials_reach_the_engine(rig, fake):
    fake.registry["web:2"] = ""
    assignment = msgspec.structs.replace(task(image="web:2"), registry_auth="c2VjcmV0")
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    assert fake.auths == ["c2VjcmV0"]


async def test_a_pull_is_repeated_if_its_login_was_renewed_meanwhile(rig, fake):
    fake.registry["web:2"] = ""
    assignment = msgspec.structs.replace(task(image="web:2"), registry_auth="expired")

    async def renew_and_refuse():
        if fake.auths == ["expired"]:
            rig.assign(msgspec.structs.replace(assignment, registry_auth="new"))
            raise Refusal(500, "unauthorized")

    with fake.fault("POST /images/create", renew_and_refuse):
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
    assert fake.auths == ["expired", "new"]


PINNED = f"reg.example:5000/web:2@sha256:{'a' * 64}"


async def test_a_pinned_image_is_pulled_and_run_by_its_digest(rig, fake):
    """Name, tag and digest go to the engine as they are: the tag may have moved since."""
    fake.registry[PINNED] = ""
    assignment = task(image=PINNED)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    assert PINNED in fake.images  # the fake knows images only by their exact names


async def test_a_pinned_image_that_is_there_is_never_pulled(rig, fake):
    fake.images.add(PINNED)
    assignment = task(image=PINNED)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    assert fake.count("POST /images/create") == 0


async def test_task_statuses_are_kept_for_a_new_session(rig):
    assignment = task()
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.RUNNING)
    assert rig.worker.statuses() == {assignment.task_id: status}


async def test_a_stored_task_is_reported_as_running_only_when_the_engine_confirms_it(
    fake, directory
):
    assignment, thaw = task(), trio.Event()
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(assignment)
        status = await rig.until(assignment, TaskState.RUNNING)
    with fake.fault("", thaw.wait):
        async with running(fake.socket_path, directory / "state", full=False) as rig:
            assert rig.task_ids() == {assignment.task_id}
            assert rig.worker.statuses() == {}
            thaw.set()
            await eventually(lambda: (assignment.task_id, status) in rig.reports)


class BusyNetworks(NoPlaces):
    """Networks whose draining blocks until ``left`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.asked = trio.Event()
        self.left = trio.Event()

    async def drain_connections(self, task: Assignment) -> None:
        self.asked.set()
        await self.left.wait()


async def test_a_task_is_stopped_only_after_its_clients_have_left(fake, directory):
    networks, assignment = BusyNetworks(), task()
    async with running(fake.socket_path, directory / "state", places=networks) as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        rig.assign(wanting(assignment, TaskState.SHUTDOWN))
        await networks.asked.wait()
        assert fake.count("POST .*/stop") == 0
        networks.left.set()
        await rig.until(assignment, TaskState.SHUTDOWN)


async def test_a_task_and_its_sidecar_drain_their_connections_only_once(fake, directory):
    networks, main = BusyNetworks(), task()
    sidecar = msgspec.structs.replace(task(), main_task=main.task_id)
    async with running(fake.socket_path, directory / "state", places=networks) as rig:
        rig.assign(main, sidecar)
        await rig.until(sidecar, TaskState.RUNNING)
        rig.assign(wanting(main, TaskState.SHUTDOWN), wanting(sidecar, TaskState.SHUTDOWN))
        await networks.asked.wait()
        networks.left.set()
        networks.left = trio.Event()  # a second wait would never end
        await rig.until(main, TaskState.SHUTDOWN)


async def test_a_task_waits_until_the_last_holder_of_its_generic_resource_has_stopped(
    fake, directory
):
    """Managers that declared a node down consider the resources of its tasks free."""
    gpu = {name: named("gpu", name) for name in "ab"}
    old, new, other = (
        msgspec.structs.replace(task(), generic_resources=gpu[name]) for name in "aab"
    )
    networks = BusyNetworks()
    async with running(fake.socket_path, directory / "state", places=networks) as rig:
        rig.assign(old)
        await rig.until(old, TaskState.RUNNING)
        rig.assign(wanting(old, TaskState.SHUTDOWN), new, other)
        await rig.until(other, TaskState.RUNNING)
        await rig.until(new, TaskState.READY)
        assert fake.of(old.task_id)["State"]["Running"]
        networks.left.set()
        await rig.until(new, TaskState.RUNNING)
        assert not fake.of(old.task_id)["State"]["Running"]


@pytest.mark.parametrize("stopping", [True, False])
async def test_a_leaving_node_does_not_drain_its_tasks(fake, directory, *, stopping):
    """It no longer knows other backends, so it also cancels a drain in progress."""
    networks, assignment = BusyNetworks(), task()
    async with running(fake.socket_path, directory / "state", places=networks) as rig:
        rig.assign(assignment)
        await rig.until(assignment, TaskState.RUNNING)
        if stopping:
            rig.assign(wanting(assignment, TaskState.SHUTDOWN))
            await networks.asked.wait()
        rig.worker.assign(Assignments(full=True))
        await rig.worker.wait_idle()
        assert fake.containers == {}
    assert networks.asked.is_set() == stopping


async def test_a_failed_task_is_stopped_without_draining(fake, directory):
    networks, assignment = BusyNetworks(), task(healthcheck=HealthConfig(test=("CMD", "true")))
    async with running(fake.socket_path, directory / "state", places=networks) as rig:
        rig.assign(assignment)
        fake_id = await eventually(lambda: next(iter(fake.containers), ""))
        await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
        fake.health(fake_id, "healthy")
        await rig.until(assignment, TaskState.RUNNING)
        fake.health(fake_id, "unhealthy")
        await rig.until(assignment, TaskState.FAILED)
        await eventually(lambda: fake.count("POST .*/stop"))
    assert not networks.asked.is_set()


@pytest.mark.parametrize(
    ("existing", "granted", "reason"),
    [
        ({"Options": {"type": "none", "o": "bind", "device": "/etc"}}, (), "a driver or options"),
        ({"Driver": "sshfs"}, (), "a driver or options"),
        ({"Labels": {"com.docker.stack.namespace": "blog"}}, (), "belongs to another stack"),
        ({"Driver": "sshfs"}, ("shop_data",), ""),
        ({"Driver": "local"}, (), ""),
    ],
)
async def test_a_deployers_task_mounts_an_existing_volume_only_if_it_is_plain_or_granted(
    rig, fake, existing, granted, reason
):
    fake.volumes["shop_data"] = {"Name": "shop_data"} | existing
    mount = Mount(type="volume", source="shop_data", target="/v")
    assignment = replace(task(mounts=(mount,)), confined_to="shop", granted_volumes=granted)
    rig.assign(assignment)
    status = await rig.until(assignment, TaskState.REJECTED if reason else TaskState.RUNNING)
    assert reason in status.err
    assert len(fake.containers) == (not reason)


async def test_a_deployers_task_does_not_start_if_its_volume_got_options_after_the_create(
    rig, fake
):
    mount = Mount(type="volume", source="shop_data", target="/v")
    assignment = replace(task(mounts=(mount,)), confined_to="shop", desired=TaskState.READY)
    rig.assign(assignment)
    await rig.until(assignment, TaskState.READY)
    fake.volumes["shop_data"] = {"Name": "shop_data", "Options": {"device": "/etc"}}
    rig.assign(replace(assignment, desired=TaskState.RUNNING))
    assert "--volume shop_data" in (await rig.until(assignment, TaskState.FAILED)).err


@pytest.mark.parametrize("is_own", [False, True], ids=["by-hand", "for-a-volume"])
async def test_a_task_does_not_serve_while_somebody_else_has_paused_it(rig, fake, is_own):
    assignment = replace(task(), serving=ServingRule())
    rig.assign(assignment)
    await rig.until(assignment, TaskState.RUNNING)
    container = fake.containers[rig.container_id(assignment)]
    rig.worker._watcher._was_paused = was_paused = mock.Mock(return_value=is_own)
    container["State"]["Status"] = "paused"
    fake._emit("pause", container)
    await eventually(lambda: was_paused.called, what="the inspection")
    await trio.testing.wait_all_tasks_blocked()
    assert ("paused" in rig.status(assignment.task_id).unready) is not is_own
    container["State"]["Status"] = "running"
    fake._emit("unpause", container)
    await eventually(lambda: not rig.status(assignment.task_id).unready, what="the end")


@pytest.mark.parametrize(("signals", "is_by_hand"), [([], False), ([1], False), ([15], True)])
async def test_an_exit_after_a_stop_signal_from_the_engine_counts_as_stopped_by_hand(
    rig, fake, signals, is_by_hand
):
    assignment = task()
    rig.assign(assignment)
    container_id = (await rig.until(assignment, TaskState.RUNNING)).container.container_id
    for number in signals:
        fake.signal(container_id, number)
    fake.end(container_id, 143)
    assert (await rig.until(assignment, TaskState.FAILED)).stopped_by_hand is is_by_hand
