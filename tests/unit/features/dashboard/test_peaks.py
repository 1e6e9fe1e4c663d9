"""The peaks of usage: from the kernel's counters to a node's files, and summed by a manager."""

import errno
from contextlib import asynccontextmanager
from unittest import mock

import msgspec
import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.core.counters import UsageCounters, most_memory_between
from swarmlet.agent.usage import TaskStep, UsageStep
from swarmlet.features.dashboard import peak_files, peak_recorder
from swarmlet.features.dashboard.core.peaks import step_peaks
from swarmlet.features.dashboard.peak_files import HOUR
from swarmlet.features.dashboard.peak_recorder import READ_PEAKS, PeakQuery, PeakRecorder
from swarmlet.model.dashboard import PAST_STEP, ResourceUsage
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.peaks import PEAK_WINDOW, PeakHistory, window_start
from swarmlet.model.specs import Role
from swarmlet.node.state_dir import StateDir
from swarmlet.runtime.clock import SECOND

from tests.fakes.nodes import NodeNetwork, feature_context
from tests.logs import capture_logs
from tests.unit.agent.test_usage import START, Bench, running
from tests.unit.api.access.stacks import DEPLOYER, VIEWER, VIEWER_OF_ALL
from tests.unit.api.http_client import ask, ask_as
from tests.waiting import PATIENCE, eventually

MIB = 1 << 20


def step(at, host=100 * MIB, **memory_by_service):
    """A step with one task of each service, whose stack is the name's part before ``_``."""
    tasks = []
    for name, memory in memory_by_service.items():
        task, _ = running("t1", name, 1)
        task = replace(task, service_labels={STACK_LABEL: name.rpartition("_")[0]})
        counters = UsageCounters(at=0, memory=memory)
        tasks.append(TaskStep(task, 0, counters, counters))
    return UsageStep(at, ResourceUsage(memory=host), tasks)


# --- from counters to peaks ---


@pytest.fixture
def bench(tmp_path):
    """A collector, whose peaks of each step are in ``peaks``."""
    bench = Bench(tmp_path)
    bench.peaks = []
    bench.collector.on_step = lambda step: bench.peaks.append(step_peaks(step))
    return bench


def set_counters(bench, task, *, peak, **counters):
    _, container = task
    bench.kernel.container(container.id, container.pid, **counters)
    bench.kernel.memory_peak(container.id, peak)


async def test_a_memory_spike_between_two_samples_is_recorded_exactly_once(bench):
    bench.tasks = first, second = running("t1", "web", 1), running("t2", "web", 2)
    set_counters(bench, first, memory=10, peak=10)
    set_counters(bench, second, memory=20, peak=20)
    await bench.sample()
    set_counters(bench, first, memory=10, peak=500, cpu=5)
    set_counters(bench, second, memory=20, peak=300, cpu=10)
    await bench.sample(after=10)
    await bench.sample(after=10)
    spike, after = (window.services[0] for window in bench.peaks)
    assert (spike.cpu, spike.memory, spike.task_memory) == (1.5 * SECOND, 520, 500)
    assert (after.cpu, after.memory, after.task_memory) == (0, 30, 20)


@pytest.mark.parametrize(("age", "memory"), [(5, 500), (3600, 10)], ids=["new", "adopted"])
async def test_the_kernels_peak_at_the_first_sample_counts_only_for_a_new_task(bench, age, memory):
    await bench.sample()
    bench.tasks = [running("t1", "web", 1, began=START + (10 - age) * SECOND)]
    set_counters(bench, bench.tasks[0], memory=10, peak=500)
    await bench.sample(after=10)
    assert bench.peaks[0].services[0].memory == memory


@pytest.mark.parametrize(("before", "after"), [(0, 900), (900, 0)], ids=["grows", "is-dropped"])
def test_the_page_cache_does_not_count_towards_a_memory_peak(before, after):
    old = UsageCounters(at=0, memory=100, page_cache=before, memory_peak=950)
    new = UsageCounters(at=1, memory=100, page_cache=after, memory_peak=1000)
    assert most_memory_between(old, new) == 100


async def test_an_oom_kill_is_recorded_only_in_the_sample_in_which_it_happened(bench):
    bench.tasks = [running("t1", "web", 1)]
    set_counters(bench, bench.tasks[0], peak=0)
    await bench.sample()
    set_counters(bench, bench.tasks[0], peak=0, kills=1)
    bench.collector.note_out_of_memory(running("t2", "never-sampled", 2)[0])
    await bench.sample(after=10)
    await bench.sample(after=10)
    marked = [[peak.name for peak in w.services if peak.out_of_memory] for w in bench.peaks]
    assert marked == [["web", "never-sampled"], []]


# --- a node's record ---


class Recording:
    """A recorder that a manager reads over the network."""

    def __init__(self, network, directory, node_id="w1"):
        self.node_id = node_id
        context = feature_context(nodes=network.add(node_id), directory=directory)
        self.recorder = PeakRecorder(context)
        self.add = self.recorder.add
        self._manager = network.add("m1")

    async def memory(self, service="", since=START, until=START + 48 * HOUR):
        """The memory of the node or a service, by the number of the window."""
        query = PeakQuery(since=since, until=until)
        page = await self._manager.call(self.node_id, READ_PEAKS, query)
        assert not page.continues_at
        found = {}
        for window in page.windows:
            for peak in [p for p in window.services if p.name == service] if service else [window]:
                found[(window.start - START) // PEAK_WINDOW] = peak.memory
        return found

    @asynccontextmanager
    async def running(self):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.recorder.run)
            yield self
            nursery.cancel_scope.cancel()

    async def written(self):
        await eventually(lambda: not self.recorder._unsaved)


@pytest.fixture
async def network(nursery):
    return NodeNetwork(nursery, "m1", "w1")


@pytest.fixture
def start(network, tmp_path, monkeypatch):
    """Starts a daemon's recorder on the same disk each time."""
    # On a busy machine, a recorder that stops would give up its last writes.
    monkeypatch.setattr(peak_recorder, "LAST_WRITE_TIMEOUT", PATIENCE)
    return lambda: Recording(network, tmp_path)


async def test_peaks_survive_a_daemon_restart_and_intervals_without_samples_stay_empty(start):
    async with start().running() as first:
        first.add(step(START, web=5))
        first.add(step(START + PEAK_WINDOW, web=9))
        first.add(step(START + PEAK_WINDOW + PAST_STEP, web=6))
        assert await first.memory("web") == {0: 5, 1: 9}
    second = start()
    second.add(step(START + PEAK_WINDOW + 5 * PAST_STEP, web=7))
    second.add(step(START + 4 * PEAK_WINDOW, web=8))
    assert await second.memory("web") == {0: 5, 1: 9, 4: 8}


async def test_a_sharp_rise_in_usage_is_written_to_disk_before_its_interval_ends(start):
    async with start().running() as crashing:
        crashing.add(step(START, db=100 * MIB))
        crashing.add(step(START + PAST_STEP, db=900 * MIB))
        await crashing.written()
        assert await start().memory("db") == {0: 900 * MIB}


async def test_an_idle_node_writes_one_line_of_peaks_every_five_minutes(start, tmp_path):
    async with start().running() as node:
        for number in range(HOUR // PAST_STEP):
            node.add(step(START + number * PAST_STEP, db=100 * MIB + number % 7 * MIB))
    [file] = (tmp_path / "peaks").iterdir()
    assert file.read_bytes().count(b"\n") == 1 + 12  # the first step is a sharp rise


async def test_the_files_of_peaks_hold_two_days_and_then_stop_growing(start, tmp_path):
    async with start().running() as node:
        for hour in range(120):
            node.add(step(START + hour * HOUR, host=hour))
    assert len(list((tmp_path / "peaks").iterdir())) == 49
    kept = await start().memory(since=0, until=START + 119 * HOUR)
    assert list(kept.values()) == list(range(71, 120))
    assert await start().memory(since=START, until=START + 70 * HOUR) == {}


def test_a_file_of_peaks_does_not_grow_beyond_its_size_limit(tmp_path):
    for _ in range(5):
        peak_files.append_line(tmp_path, 1, b"\n" + bytes(peak_files.MAX_FILE_BYTES // 3))
    [file] = tmp_path.iterdir()
    assert peak_files.MAX_FILE_BYTES // 2 < file.stat().st_size <= peak_files.MAX_FILE_BYTES


def test_a_file_of_peaks_in_format_1_can_be_read(tmp_path):
    (tmp_path / "04").write_bytes(
        b"swarmlet peaks 1, hour 0000500000\n"
        b'939f908b [1800000000000000000,1,2,[["shop_db","shop",3,4,5,6,true]]]'
    )
    [window] = peak_files.decode_lines(peak_files.read_lines(tmp_path, 500_000))
    assert (window.start, window.cpu, window.memory) == (START, 1, 2)
    assert msgspec.structs.asdict(window.services[0]) == {
        "name": "shop_db",
        "stack": "shop",
        "cpu": 3,
        "memory": 4,
        "task_memory": 5,
        "samples": 6,
        "out_of_memory": True,
    }


@pytest.mark.parametrize(
    ("damage", "left"),
    [
        (lambda data: data[:-4], {0: 11, 2: 33}),
        (lambda data: data.replace(b",11,", b",91,"), {1: 22, 2: 33}),
        (lambda data: data.replace(b"peaks 1", b"peaks 2"), {2: 33}),
        (lambda data: bytes(len(data)), {2: 33}),
    ],
    ids=["torn", "changed", "newer-format", "zeros"],
)
async def test_a_damaged_file_of_peaks_loses_only_the_damaged_lines(start, tmp_path, damage, left):
    async with start().running() as node:
        node.add(step(START, host=11))
        node.add(step(START + PEAK_WINDOW, host=22))
    [file] = (tmp_path / "peaks").iterdir()
    file.write_bytes(damage(file.read_bytes()))
    async with start().running() as node:
        node.add(step(START + 2 * PEAK_WINDOW, host=33))
    assert await start().memory() == left


async def test_peaks_wait_in_memory_while_the_disk_is_full(start):
    full = OSError(errno.ENOSPC, "No space left on device")
    async with start().running() as node:
        with mock.patch("os.pwrite", side_effect=full) as write, capture_logs() as logged:
            for number in range(4):
                node.add(step(START + number * PEAK_WINDOW, host=number))
                await eventually(lambda n=number: write.call_count >= n)
            assert await node.memory() == {0: 0, 1: 1, 2: 2, 3: 3}
        assert [entry["event"] for entry in logged] == ["peaks-not-saved"]
    assert await start().memory() == {0: 0, 1: 1, 2: 2, 3: 3}


async def test_a_node_that_leaves_its_cluster_forgets_its_peaks(start, tmp_path):
    async with start().running() as node:
        node.add(step(START))
    StateDir(tmp_path).wipe()
    assert not list(tmp_path.iterdir())


# --- the route ---


@pytest.fixture
async def cluster(nursery, backend, tmp_path):
    """The recorders of the nodes n1 and w1, and the start of a window of an hour ago."""
    ids = [backend.local_state().node_id, backend.add_node("w1").id]
    network = NodeNetwork(nursery, "m1", *ids)
    recordings = [Recording(network, tmp_path / ident, ident) for ident in ids]
    backend.node_calls = network.nodes["m1"]
    return *recordings, window_start(backend.now() - HOUR)


async def history_of(api, query, caller=None):
    target = f"/swarmlet/peaks?{query}"
    reply = await (ask_as(api, caller, "GET", target) if caller else ask(api, "GET", target))
    assert reply.status == 200, reply.body
    return msgspec.json.decode(reply.body, type=PeakHistory)


def period(at, windows):
    return f"since={at // SECOND}&until={(at + (windows - 1) * PEAK_WINDOW) // SECOND}"


async def test_replicas_are_summed_but_a_task_that_moves_counts_once(api, cluster):
    n1, w1, at = cluster
    n1.add(step(at, host=1, web=10, db=100))
    w1.add(step(at, host=2, web=30))
    w1.add(step(at + PAST_STEP, host=3, web=30, db=110))
    w1.add(step(at + 2 * PEAK_WINDOW, host=4, web=5))
    history = await history_of(api, period(at, 3))
    assert (history.start, history.step, history.missing) == (at, PEAK_WINDOW, ())
    assert {s.name: s.memory for s in history.nodes} == {"n1": [1, None, None], "w1": [3, None, 4]}
    assert history.nodes[0].total_memory == 8 << 30
    assert {s.name: (s.memory, s.task_memory) for s in history.services} == {
        "db": ([110, None, None], [110, None, None]),
        "web": ([40, None, 5], [30, None, 5]),
    }


async def test_a_service_that_was_killed_before_any_sample_has_no_figures(api, cluster):
    n1, _, at = cluster
    n1.add(step(at)._replace(ended_out_of_memory=[running("t1", "job", 1)[0]]))
    [job] = (await history_of(api, period(at, 1))).services
    assert (job.memory, job.out_of_memory) == ([None], [0])


async def test_peaks_cover_two_days_by_default_and_are_fetched_from_nodes_in_pages(
    api, backend, cluster, monkeypatch
):
    monkeypatch.setattr(peak_recorder, "PAGE_BYTES", 1)
    n1, _, at = cluster
    for hours in (60, 40, 20, 0):
        n1.add(step(at - hours * HOUR, host=hours))
    memory = (await history_of(api, "")).nodes[0].memory
    assert len(memory) == 48 * 12 + 1
    assert [value for value in memory if value is not None] == [40, 20, 0]


@pytest.mark.parametrize(
    ("caller", "query", "names"),
    [
        (VIEWER_OF_ALL, "", ["bank_db", "lone", "shop_db", "shop_web"]),
        (VIEWER_OF_ALL, "services=shop,lone", ["lone", "shop_db", "shop_web"]),
        (VIEWER_OF_ALL, "node=w1", ["shop_web"]),
        (VIEWER, "", ["shop_db", "shop_web"]),
        (DEPLOYER, "services=bank,bank_db,lone,shop_db", ["shop_db"]),
    ],
)
async def test_a_client_gets_the_peaks_only_of_the_requested_services_in_its_own_stacks(
    api, cluster, caller, query, names
):
    n1, w1, at = cluster
    n1.add(step(at, bank_db=1, shop_db=1, lone=1))
    w1.add(step(at, shop_web=1))
    assert [series.name for series in (await history_of(api, query, caller)).services] == names


async def test_the_history_of_peaks_names_the_nodes_that_do_not_answer(
    api, backend, cluster, monkeypatch
):
    monkeypatch.setattr("swarmlet.features.dashboard.usage_routes.PEAKS_TIMEOUT", 0.2)
    network = backend.node_calls.directory
    down, hung = backend.add_node("down"), backend.add_node("hung")
    network.members.append(hung.id)
    network.add(hung.id).handle(READ_PEAKS, lambda *_: trio.Event().wait())
    reasons = {node.name: node.reason for node in (await history_of(api, "")).missing}
    assert (reasons["down"], reasons["hung"]) == (f"node {down.id} is down", "does not answer")


async def test_a_worker_returns_only_its_own_peaks(api, backend, cluster):
    _, w1, at = cluster
    w1.add(step(at, host=7))
    backend.become(replace(backend.local_state(), role=Role.WORKER, node_id=w1.node_id))
    assert [series.memory for series in (await history_of(api, period(at, 1))).nodes] == [[7]]


@pytest.mark.parametrize("query", ["since=yesterday", "since=20&until=10", "since=9999999999"])
async def test_a_request_for_peaks_with_an_invalid_period_is_refused(api, query):
    assert (await ask(api, "GET", f"/swarmlet/peaks?{query}")).status == 400
