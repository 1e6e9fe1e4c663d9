"""The kernel's figures are read for both versions of cgroups, and files are counted on a disk."""

import os

import pytest
from swarmlet.engine.core.convert import Container
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.core.data_ranks import DataRank
from swarmlet.node.pressure.core.rule import SupplyLevel
from swarmlet.node.pressure.gauges import KernelGauges
from swarmlet.node.pressure.task_files import TaskOnDisk, measure_tasks
from swarmlet.runtime.clock import wall_clock

CONTAINER = Container(id="c0ffee", task_id="t", state="running", pid=7)

HOST = {
    "proc/meminfo": "MemTotal: 100 kB\nMemAvailable: 60 kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n",
    "proc/loadavg": "0.1 0.1 0.1 2/300 99\n",
    "proc/sys/kernel/pid_max": "4000\n",
    "proc/sys/kernel/threads-max": "1000\n",
}
V1 = {
    "proc/7/cgroup": "4:memory:/all/c0ffee\n3:pids:/all/c0ffee\n0::/all/c0ffee\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
    "sys/fs/cgroup/memory/all/memory.limit_in_bytes": "900\n",
    "sys/fs/cgroup/memory/all/memory.stat": "total_cache 700\ntotal_rss 150\ntotal_shmem 50\n",
    "sys/fs/cgroup/memory/all/c0ffee/memory.stat": "total_cache 90\ntotal_rss 30\ntotal_shmem 10\n",
    "sys/fs/cgroup/pids/all/pids.max": "50\n",
    "sys/fs/cgroup/pids/all/pids.current": "20\n",
    "sys/fs/cgroup/pids/all/c0ffee/pids.current": "3\n",
}
V2 = {
    "proc/7/cgroup": "0::/all/libpod-c0ffee.scope/container\n",
    "sys/fs/cgroup/all/memory.max": "900\n",
    "sys/fs/cgroup/all/memory.current": "900\n",
    "sys/fs/cgroup/all/memory.stat": "inactive_file 200\nactive_file 400\nslab_reclaimable 100\n",
    "sys/fs/cgroup/all/libpod-c0ffee.scope/memory.current": "100\n",
    "sys/fs/cgroup/all/libpod-c0ffee.scope/memory.stat": "active_file 60\n",
    "sys/fs/cgroup/all/pids.max": "50\n",
    "sys/fs/cgroup/all/pids.current": "20\n",
    "sys/fs/cgroup/all/libpod-c0ffee.scope/pids.current": "3\n",
}


def gauges_of(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    gauges = KernelGauges(root)
    gauges.find_cgroups([CONTAINER])
    return gauges


@pytest.mark.parametrize("files", [V1, V2], ids=["v1", "v2"])
def test_the_limits_above_the_tasks_are_read_and_a_full_cache_is_free(tmp_path, files):
    gauges = gauges_of(tmp_path, HOST | files)
    assert gauges.levels() == [
        SupplyLevel(Supply.MEMORY, "", 100 << 10, 60 << 10),
        SupplyLevel(Supply.MEMORY, "/all", 900, 700),
        SupplyLevel(Supply.PROCESSES, "", 1000, 700),
        SupplyLevel(Supply.PROCESSES, "/all", 50, 30),
    ]
    assert gauges.held(CONTAINER, Supply.MEMORY) == 40
    assert gauges.held(CONTAINER, Supply.PROCESSES) == 3


def test_free_swap_and_the_cache_of_zfs_are_room(tmp_path):
    files = {
        "proc/meminfo": "MemTotal: 100 kB\nMemAvailable: 1 kB\nSwapTotal: 8 kB\nSwapFree: 2 kB\n",
        "proc/spl/kstat/zfs/arcstats": "name type data\nc_min 4 1024\nsize 4 5120\n",
    }
    assert gauges_of(tmp_path, HOST | files).levels()[0].free == 7 << 10


def test_a_process_outside_the_container_is_not_killed():
    stranger = Container(id="c0ffee" * 8, task_id="t", state="running", pid=os.getpid())
    assert not KernelGauges().kill(stranger)


def holdings_of(root, *, keeps_files=False):
    """Two tasks, with three files in each of their folders. Both write to the volume ``both``."""
    for folder in ("a", "b", "own", "both", "bound"):
        (root / folder).mkdir()
        for name in "123":
            (root / folder / name).touch()

    def inspected(name, **mounts):
        listed = [{"Source": str(root / s), "Type": kind, "RW": True} for s, kind in mounts.items()]
        details = {"GraphDriver": {"Data": {"UpperDir": str(root / name)}}, "Mounts": listed}
        return TaskOnDisk(name, details, rank=DataRank.FILES, keeps_files=keeps_files)

    tasks = [
        inspected("a", own="volume", both="volume"),
        inspected("b", both="volume", bound="bind"),
    ]
    return measure_tasks(SupplyLevel(Supply.INODES, str(root), 100, 1), tasks, wall_clock())


def test_only_what_no_other_can_write_counts_against_a_task(tmp_path):
    a, b = holdings_of(tmp_path)
    assert (a.amount, a.lasting, a.doubtful, a.fresh) == (8, 4, 4, 3)
    assert (b.amount, b.lasting, b.doubtful) == (4, 0, 8)
    assert a.counted == {str(tmp_path / "a"), str(tmp_path / "own")}


def test_the_end_of_a_task_that_keeps_its_container_frees_nothing(tmp_path):
    assert all(held.lasting == held.amount for held in holdings_of(tmp_path, keeps_files=True))
