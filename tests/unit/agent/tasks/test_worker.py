"""The worker against an engine that fails on request."""

import copy
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest import mock

import msgspec
import pytest
import trio
from structlog.testing import capture_logs
from swarmlet.agent.tasks import monitor, store
from swarmlet.agent.tasks.store import StoredTask, TaskStorage
from swarmlet.engine.client import Engine
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Driver, HealthConfig, Mount, VolumeOptions
from swarmlet.rpc.core.messages import Assignment, Assignments

from tests.fakes.fake_engine import Dropped, Refusal
from tests.fakes.fake_podman import FakePodman
from tests.fakes.world import named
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


async def test_a_task_costs_three_calls(rig, fake):
    """Create, start, inspect: more would slow the start of many."""
    one = task()
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    calls = [c for c in fake.calls if c[0] == "POST" or c[1].endswith("/json")]
    assert [c for c in calls if c[1] != "/containers/json"] == [
        ("POST", "/containers/create"),
        ("POST", f"/containers/{rig.container_id(one)}/start"),
        ("GET", f"/containers/{rig.container_id(one)}/json"),
    ]


async def test_no_more_calls_at_once_than_allowed(rig, fake):
    tasks = [task() for _ in range(40)]
    with fake.fault("POST /containers", slow):
        rig.assign(*tasks)
        for one in tasks:
            await rig.until(one, TaskState.RUNNING)
    creates = rig.worker.parallel // 3
    assert 2 <= fake.most_at_once <= rig.worker.parallel + creates


async def test_connections_dropped_in_a_create_do_not_make_two(rig, fake):
    """The engine made the container, but its answer was lost."""
    one = task()
    real = fake._create
    lost: list[str] = []

    def create(name: str, body: dict[str, object]) -> dict[str, object]:
        answer = real(name, body)
        if not lost:
            lost.append(name)
            raise Dropped
        return answer

    fake._create = create
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    assert lost
    assert len(fake.containers) == 1


async def test_an_engine_that_drops_calls_is_asked_again(rig, fake):
    one = task()
    with fake.fault("POST .*/start", drop):
        rig.assign(one)
        await eventually(lambda: fake.count("POST .*/start") >= 2)
        assert max(rig.states(one.task_id)) is TaskState.STARTING
    await rig.until(one, TaskState.RUNNING)


async def test_an_error_at_create_rejects(rig, fake):
    one = task()
    with fake.fault("POST /containers/create", refuse(500, "no space left on device")):
        rig.assign(one)
        status = await rig.until(one, TaskState.REJECTED)
    assert status.err == "no space left on device"


@pytest.mark.parametrize(
    ("api", "state", "err"),
    [
        ("1.45", TaskState.RUNNING, ""),
        ("1.44", TaskState.REJECTED, "volume-subpath needs Docker Engine 26.0 or newer"),
    ],
)
async def test_no_whole_volume_is_mounted_where_a_folder_of_it_is_asked_for(
    fake, directory, api, state, err
):
    """An older engine ignores what it does not know."""
    fake.api_version = api
    folder = VolumeOptions(subpath="mine")
    one = task(mounts=(Mount(type="volume", source="all", target="/v", volume_options=folder),))
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(one)
        assert (await rig.until(one, state)).err == err


async def test_a_volume_that_keeps_its_former_options_is_named(rig, fake):
    """The task runs, with what the engine has; who asked for another place is told."""
    fake.volumes["data"] = {"Driver": "local", "Options": {"device": ":/old"}}
    made = VolumeOptions(driver_config=Driver(options={"device": ":/new"}))
    one = task(mounts=(Mount(type="volume", source="data", target="/v", volume_options=made),))
    rig.assign(one)
    told = (await rig.until(one, TaskState.RUNNING)).err
    assert told == "volume data already exists with other options (device)"


@pytest.mark.parametrize(
    "said",
    [
        "iptables: No chain/target/match by that name.",
        "iptables v1.8.9 (nf_tables): Chain 'DOCKER' does not exist",
        "iptables v1.8.9 (legacy): Couldn't load target `DOCKER-ISOLATION-STAGE-1':No such file",
    ],
)
async def test_an_engine_that_lost_its_rules_rejects_no_task(rig, fake, said):
    """Somebody flushed them (firewalld, when it starts): it publishes no port until a restart."""
    words = f"driver failed programming external connectivity: {said}"
    one = task()
    with fake.fault("POST .*/start", refuse(500, words)):
        rig.assign(one)
        await eventually(lambda: fake.count("POST .*/start") >= 2)
    await rig.until(one, TaskState.RUNNING)


async def test_a_cut_stream_misses_nothing(rig, fake):
    """A container ends while no stream of events is open."""
    one, two = task(), task()
    rig.assign(one, two)
    await rig.until(one, TaskState.RUNNING)
    await rig.until(two, TaskState.RUNNING)
    with fake.fault("GET /containers/json", drop):
        fake.cut_streams()
        fake.end(rig.container_id(one), 3)
    status = await rig.until(one, TaskState.FAILED)
    assert status.err == "task: non-zero exit (3)"
    fake.end(rig.container_id(two), 0)
    await rig.until(two, TaskState.COMPLETE)


async def test_another_engine_is_asked_in_its_own_version_and_told_of(rig, fake):
    """Engine 20.10 is upgraded to 29, which has forgotten its version, and back."""
    await eventually(lambda: rig.engine_lives == ["1.41"])
    for fake.oldest_api, fake.api_version in (("1.44", "1.52"), ("1.12", "1.41")):
        fake.cut_streams()
        lives = len(rig.engine_lives)
        await eventually(lambda lives=lives: len(rig.engine_lives) > lives)
    assert rig.engine_lives == ["1.41", "1.47", "1.41"]
    rig.assign(one := task())
    await rig.until(one, TaskState.RUNNING)


async def test_what_died_with_its_engine_serves_no_more(rig, fake):
    """An engine that stops says who died, and takes no question more."""
    one, two = task(), task()
    rig.assign(one, two)
    await rig.until(one, TaskState.RUNNING)
    await rig.until(two, TaskState.RUNNING)
    with fake.fault("GET", drop):
        fake.end(rig.container_id(one), 143)
        await eventually(lambda: rig.places.halted == {one.task_id})
        status = await rig.until(one, TaskState.RUNNING)
        assert status.halted
        assert status == rig.reports[-1][1]
    assert not (await rig.until(two, TaskState.RUNNING)).halted


async def test_an_answer_from_before_the_end_revives_nothing(rig, fake):
    """The engine was asked for another reason, and the container ended before it answered."""
    one = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(one)
    await rig.until(one, TaskState.STARTING)
    await eventually(lambda: fake.of(one.task_id)["State"]["Running"])
    real, told = fake._of_container, trio.Event()

    def look(method: str, path: str) -> object:
        seen = copy.deepcopy(real(method, path))
        if not told.is_set():
            told.set()
            fake.end(rig.container_id(one), 143)
        else:
            raise Dropped
        return seen

    fake.health(rig.container_id(one), "healthy")
    await rig.until(one, TaskState.RUNNING)
    fake._of_container = look
    fake.health(rig.container_id(one), "healthy")
    await eventually(lambda: fake.count("GET .*/json") > 5)
    assert told.is_set()
    assert rig.places.halted == {one.task_id}
    assert (await rig.until(one, TaskState.RUNNING)).halted


@pytest.fixture
def quick_probes(monkeypatch):
    monkeypatch.setattr(monitor, "PROBE_EVERY", 0.02)
    monkeypatch.setattr(monitor, "PROBE_AGAIN", 0.02)
    monkeypatch.setattr(monitor, "PROBE_TIMEOUT", 2.0)


async def test_an_engine_that_hangs_is_away_until_it_answers(quick_probes, rig, fake):
    """It takes connections, keeps the stream of events open, and says nothing."""
    one, two = task(), task()
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    await eventually(lambda: not rig.worker.engine_downtime())
    thaw = trio.Event()
    with fake.fault("", thaw.wait):
        await eventually(lambda: rig.worker.engine_downtime() > 1)
        fake.end(rig.container_id(one), 3, silent=True)
        rig.assign(two)
    thaw.set()
    await rig.until(one, TaskState.FAILED)  # what it did not tell is looked up
    await rig.until(two, TaskState.RUNNING)
    await eventually(lambda: not rig.worker.engine_downtime())


async def test_an_engine_that_answers_slowly_keeps_its_stream(quick_probes, rig, fake):
    """A machine that is short of processors is no reason to look at everything again."""
    one = task()
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    looks, pings = fake.count("GET /containers/json"), fake.count("GET /_ping")
    with fake.fault("", slow):
        await eventually(lambda: fake.count("GET /_ping") > pings + 5)
    assert fake.count("GET /containers/json") == looks
    assert not rig.worker.engine_downtime()


async def test_a_slow_inspect_of_one_task_delays_no_other(rig, fake):
    one, two = task(), task()
    rig.assign(one, two)
    await rig.until(one, TaskState.RUNNING)
    await rig.until(two, TaskState.RUNNING)
    with fake.fault(f"GET .*{rig.container_id(one)}", trio.sleep_forever):
        fake.end(rig.container_id(one), 1)
        fake.end(rig.container_id(two), 1)
        await rig.until(two, TaskState.FAILED)
        assert rig.states(one.task_id)[-1] is TaskState.RUNNING


async def test_one_pull_serves_all_tasks_of_an_image(rig, fake):
    fake.registry["web:2"] = ""
    tasks = [task(image="web:2") for _ in range(5)]
    with fake.fault("POST /images/create", slow):
        rig.assign(*tasks)
        for one in tasks:
            await rig.until(one, TaskState.RUNNING)
    assert fake.count("POST /images/create") == 1


async def test_a_pull_that_fails_in_the_middle_rejects(rig, fake):
    fake.registry["web:2"] = "unexpected EOF"
    one = task(image="web:2")
    rig.assign(one)
    status = await rig.until(one, TaskState.REJECTED)
    assert status.err == "No such image: web:2: unexpected EOF"


async def test_an_image_that_is_pulled_and_still_missing_rejects(rig, fake):
    """It is there for another platform: asking again and again would not help."""
    one = task()
    with fake.fault("POST /containers/create", refuse(404, "No such image: busybox:lab")):
        rig.assign(one)
        await rig.until(one, TaskState.REJECTED)
    assert fake.count("POST /containers/create") == 2


async def test_a_pull_nobody_wants_any_more_is_given_up(rig, fake):
    fake.registry["web:2"] = ""
    one = task(image="web:2")
    with fake.fault("POST /images/create", trio.sleep_forever):
        rig.assign(one)
        await eventually(lambda: fake.count("POST /images/create") == 1)
        rig.assign(wanting(one, TaskState.SHUTDOWN))
        await rig.until(one, TaskState.SHUTDOWN)


async def test_health_decides_when_a_task_runs(rig, fake):
    one = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(one)
    await rig.until(one, TaskState.STARTING)
    await eventually(lambda: rig.container_id(one))
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.health(fake_id, "healthy")
    await rig.until(one, TaskState.RUNNING)
    fake.health(fake_id, "unhealthy")
    status = await rig.until(one, TaskState.FAILED)
    assert status.err == UNHEALTHY
    assert fake.count("POST .*/stop") == 1


async def test_a_failing_check_is_reported_before_it_ends_the_task(rig, fake):
    """The engine sends no event for it."""
    check = HealthConfig(test=("CMD", "true"), interval=1_000_000)
    one = task(healthcheck=check, env=("DB_PASSWORD=hunter22",))
    rig.assign(one)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.record_check(fake_id, 7, "hunter22 is wrong\n")
    text = await eventually(lambda: rig.status(one.task_id).failed_check)
    assert text == "health check failed (exit code 7): *** is wrong"
    fake.health(fake_id, "healthy")
    running_status = await rig.until(one, TaskState.RUNNING)
    assert running_status.failed_check == ""
    fake.health(fake_id, "unhealthy", "no database")
    status = await rig.until(one, TaskState.FAILED)
    assert status.reason == f"health check failed (exit code 1): no database; {UNHEALTHY}"
    before_stop = msgspec.structs.replace(running_status, failed_check=status.failed_check)
    assert (one.task_id, before_stop) in rig.reports


async def test_an_unhealthy_task_fails_even_if_it_exits_with_0(rig, fake):
    one = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(one)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    with fake.fault("POST .*/stop", lambda: fake.end(fake_id, 0)):
        fake.health(fake_id, "unhealthy")
        assert (await rig.until(one, TaskState.FAILED)).err == "dockerexec: unhealthy container"


async def test_a_task_outlives_a_pause_and_fails_if_it_stays_unhealthy(rig, fake):
    one = task(healthcheck=HealthConfig(test=("CMD", "true"), interval=10_000_000, retries=1))
    rig.worker._watcher._was_paused = was_paused = mock.Mock(return_value=True)
    rig.assign(one)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.health(fake_id, "unhealthy")
    await eventually(lambda: was_paused.call_count > 2)
    assert not fake.count("POST .*/stop")
    was_paused.return_value = False
    assert (await rig.until(one, TaskState.FAILED)).err == UNHEALTHY


async def test_an_engine_without_a_timer_is_told_when_to_check_health(directory):
    """Podman without systemd: the agent asks it to, and what it finds counts."""
    podman = FakePodman(directory / "podman.sock")
    async with podman.serve(), running(podman.socket_path, directory / "state") as rig:
        one = task(healthcheck=HealthConfig(test=("CMD", "true"), interval=1_000_000))
        rig.assign(one)
        await rig.until(one, TaskState.RUNNING)
        podman.healthy = False
        assert (await rig.until(one, TaskState.FAILED)).err == UNHEALTHY


async def test_a_stop_that_the_engine_refuses_is_tried_again_and_logged_once(rig, fake):
    """A process that hangs in the kernel cannot be killed yet. That is no defect of the agent."""
    one = task()
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    zombie = refuse(500, "container 5 PID 7 is zombie and can not be killed")
    with capture_logs() as logs:
        with fake.fault("POST .*/stop", zombie):
            rig.assign(wanting(one, TaskState.SHUTDOWN))
            await eventually(lambda: fake.count("POST .*/stop") > 2)
        await rig.until(one, TaskState.SHUTDOWN)
    loud = [entry["event"] for entry in logs if entry["log_level"] != "info"]
    assert loud == ["engine-refused"]


async def test_a_program_that_ends_is_not_called_unhealthy(rig, fake):
    """Engines do so once a container with a health check has ended, however it did."""
    one = task(healthcheck=HealthConfig(test=("CMD", "true")))
    rig.assign(one)
    fake_id = await eventually(lambda: next(iter(fake.containers), ""))
    await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
    fake.end(fake_id, 3)
    status = await rig.until(one, TaskState.FAILED)
    assert status.err == "task: non-zero exit (3)"


async def test_a_container_removed_by_hand_fails_its_task(rig, fake):
    one = task()
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    fake._remove(fake.of(one.task_id))
    status = await rig.until(one, TaskState.FAILED)
    assert status.err


async def test_nothing_starts_from_disk_before_a_manager_spoke(fake, directory):
    one, two = task(), task(desired=TaskState.READY)
    async with running(fake.socket_path, directory / "state") as rig:
        rig.assign(one, two)
        await rig.until(one, TaskState.RUNNING)
        await rig.until(two, TaskState.READY)
    fake.end(fake.of(one.task_id)["Id"], 1)
    fake.containers.pop(fake.of(two.task_id)["Id"])
    async with running(fake.socket_path, directory / "state", full=False) as rig:
        # What ended is said at once, what is to start waits.
        await rig.until(one, TaskState.FAILED)
        assert fake.count("POST /containers/create") == 2
        rig.assign(wanting(two, TaskState.RUNNING), full=True)
        await rig.until(two, TaskState.RUNNING)


async def test_a_node_alone_runs_its_tasks_from_disk(fake, directory):
    one = task()
    with fake.fault("POST /containers/create", trio.sleep_forever):
        async with running(fake.socket_path, directory / "state") as rig:
            rig.assign(one)
            await rig.until(one, TaskState.PREPARING)
    async with running(fake.socket_path, directory / "state", full=False, alone_after=0) as rig:
        await rig.until(one, TaskState.RUNNING)


async def test_nothing_runs_from_disk_before_a_leader_that_is_there_has_taken_the_node(
    fake, directory
):
    """This machine may be a copy of one that runs the same tasks."""
    one = task()
    with fake.fault("POST /containers/create", trio.sleep_forever):
        async with running(fake.socket_path, directory / "state") as rig:
            rig.assign(one)
            await rig.until(one, TaskState.PREPARING)
    tried = fake.count("POST /containers/create")
    engine = Engine(fake.socket_path)
    async with trio.open_nursery() as nursery:
        rig = Rig(engine, directory / "state", alone_after=0)
        rig.undecided = True
        await nursery.start(rig.worker.run)
        await eventually(lambda: rig.asked > 2)
        assert fake.count("POST /containers/create") == tried
        rig.undecided = False  # it has gone
        await rig.until(one, TaskState.RUNNING)
        nursery.cancel_scope.cancel()


class Disk:
    """A disk that takes its time: nothing is written while it is ``closed``."""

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


async def test_a_task_is_on_disk_before_its_container_starts(rig, fake, directory, disk):
    """Power may fail in the next moment, and no manager be there when the node boots.

    As it shall run then, and under which engine, or its end would seem its own fault. One write
    serves all that wait.
    """
    held, late = task(desired=TaskState.READY), list[int]()

    def look() -> None:
        kept = TaskStorage(directory / "state").load()
        ready = [one for one in kept if one.task.desired is TaskState.RUNNING and one.seen_in]
        late.append(fake.count("POST .*/start") - len(ready))

    rig.assign(held)
    await rig.until(held, TaskState.READY)
    tasks = [wanting(held, TaskState.RUNNING), *(task() for _ in range(20))]
    with fake.fault("POST .*/start", look):
        with disk.closed():
            rig.assign(*tasks)
            await eventually(lambda: len(fake.containers) == len(tasks))
            assert fake.count("POST .*/start") == 0
            before = disk.writes
        for one in tasks:
            await rig.until(one, TaskState.RUNNING)
    assert max(late) <= 0
    assert disk.writes - before < len(tasks)


async def test_a_disk_that_hangs_keeps_no_task_from_running(rig, disk, monkeypatch):
    monkeypatch.setattr(store, "PERSIST_TIMEOUT", 0.02)
    one = task()
    with disk.closed():
        rig.assign(one)
        await rig.until(one, TaskState.RUNNING)


async def test_a_manager_may_speak_before_the_disk_was_read(fake, directory):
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


async def test_strangers_leave_only_on_a_full_word(fake, directory):
    stranger, known = task(slot=5), task(slot=5)
    async with running(fake.socket_path, directory / "one") as rig:
        rig.assign(stranger)
        await rig.until(stranger, TaskState.RUNNING)
    async with running(fake.socket_path, directory / "two", full=False, alone_after=0) as rig:
        rig.assign(known)
        await rig.until(known, TaskState.RUNNING)
        assert len(fake.containers) == 2
        rig.assign(known, full=True)
        await eventually(lambda: len(fake.containers) == 1)
        assert fake.of(known.task_id)["State"]["Running"]


async def test_registry_credentials_reach_the_engine(rig, fake):
    fake.registry["web:2"] = ""
    one = msgspec.structs.replace(task(image="web:2"), registry_auth="c2VjcmV0")
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    assert fake.auths == ["c2VjcmV0"]


async def test_a_pull_is_repeated_if_its_login_was_renewed_meanwhile(rig, fake):
    fake.registry["web:2"] = ""
    one = msgspec.structs.replace(task(image="web:2"), registry_auth="expired")

    async def renew_and_refuse():
        if fake.auths == ["expired"]:
            rig.assign(msgspec.structs.replace(one, registry_auth="new"))
            raise Refusal(500, "unauthorized")

    with fake.fault("POST /images/create", renew_and_refuse):
        rig.assign(one)
        await rig.until(one, TaskState.RUNNING)
    assert fake.auths == ["expired", "new"]


PINNED = f"reg.example:5000/web:2@sha256:{'a' * 64}"


async def test_a_pinned_image_is_pulled_and_run_by_its_digest(rig, fake):
    """Name, tag and digest go to the engine as they are: the tag may have moved since."""
    fake.registry[PINNED] = ""
    one = task(image=PINNED)
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    assert PINNED in fake.images  # the fake creates containers of images it has by that very name


async def test_a_pinned_image_that_is_there_is_never_pulled(rig, fake):
    fake.images.add(PINNED)
    one = task(image=PINNED)
    rig.assign(one)
    await rig.until(one, TaskState.RUNNING)
    assert fake.count("POST /images/create") == 0


async def test_statuses_are_kept_for_a_new_session(rig):
    one = task()
    rig.assign(one)
    status = await rig.until(one, TaskState.RUNNING)
    assert rig.worker.statuses() == {one.task_id: status}


class BusyPlaces(NoPlaces):
    """A node whose tasks have clients until they are let go."""

    def __init__(self) -> None:
        super().__init__()
        self.asked = trio.Event()
        self.left = trio.Event()

    async def drain_connections(self, task: Assignment) -> None:
        self.asked.set()
        await self.left.wait()


async def test_a_task_is_told_to_stop_when_its_clients_have_left(fake, directory):
    places, one = BusyPlaces(), task()
    async with running(fake.socket_path, directory / "state", places=places) as rig:
        rig.assign(one)
        await rig.until(one, TaskState.RUNNING)
        rig.assign(wanting(one, TaskState.SHUTDOWN))
        await places.asked.wait()
        assert fake.count("POST .*/stop") == 0
        places.left.set()
        await rig.until(one, TaskState.SHUTDOWN)


async def test_who_was_given_a_resource_waits_until_its_last_holder_has_stopped(fake, directory):
    """Managers that gave a node up take the resources of its tasks for free."""
    gpu = {name: named("gpu", name) for name in "ab"}
    old, new, other = (
        msgspec.structs.replace(task(), generic_resources=gpu[name]) for name in "aab"
    )
    places = BusyPlaces()
    async with running(fake.socket_path, directory / "state", places=places) as rig:
        rig.assign(old)
        await rig.until(old, TaskState.RUNNING)
        rig.assign(wanting(old, TaskState.SHUTDOWN), new, other)
        await rig.until(other, TaskState.RUNNING)
        await rig.until(new, TaskState.READY)
        assert fake.of(old.task_id)["State"]["Running"]
        places.left.set()
        await rig.until(new, TaskState.RUNNING)
        assert not fake.of(old.task_id)["State"]["Running"]


@pytest.mark.parametrize("stopping", [True, False])
async def test_a_node_that_leaves_waits_for_no_clients(fake, directory, *, stopping):
    """Nobody tells it of others to go to any more; nor does it go on with a wait."""
    places, one = BusyPlaces(), task()
    async with running(fake.socket_path, directory / "state", places=places) as rig:
        rig.assign(one)
        await rig.until(one, TaskState.RUNNING)
        if stopping:
            rig.assign(wanting(one, TaskState.SHUTDOWN))
            await places.asked.wait()
        rig.worker.assign(Assignments(full=True))
        await rig.worker.wait_idle()
        assert fake.containers == {}
    assert places.asked.is_set() == stopping


async def test_a_task_that_failed_has_no_clients_to_wait_for(fake, directory):
    places, one = BusyPlaces(), task(healthcheck=HealthConfig(test=("CMD", "true")))
    async with running(fake.socket_path, directory / "state", places=places) as rig:
        rig.assign(one)
        fake_id = await eventually(lambda: next(iter(fake.containers), ""))
        await eventually(lambda: fake.containers[fake_id]["State"]["Running"])
        fake.health(fake_id, "healthy")
        await rig.until(one, TaskState.RUNNING)
        fake.health(fake_id, "unhealthy")
        await rig.until(one, TaskState.FAILED)
        await eventually(lambda: fake.count("POST .*/stop"))
    assert not places.asked.is_set()
