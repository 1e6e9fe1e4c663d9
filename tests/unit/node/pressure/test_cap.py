"""The cgroup of the containers gets a cap, unless that would hold the machine's programs too."""

import pytest
from swarmlet.model.api.host_facts import TaskCapFacts
from swarmlet.model.pressure import Supply
from swarmlet.node.pressure.cap import TaskCap
from swarmlet.node.pressure.core.shares import kept_for_machine

from tests.unit.node.pressure.test_gauges import HOST, gauges_of

MIB = 1 << 20
CAP = 736 * MIB


def machine(parent="docker", daemon="system.slice/swarmletd.service", **files):
    """A machine with 1 GiB, 1,000 processes and cgroup v2."""
    own = {"memory.max": "max", "memory.current": "0", "memory.stat": ""}
    own |= {"pids.max": "max", "pids.current": "1"}
    own |= {name.replace("_", "."): str(text) for name, text in files.items()}
    return HOST | {
        "proc/meminfo": f"MemTotal: {1 << 20} kB\n",
        "proc/self/cgroup": f"0::/{daemon}\n",
        "proc/7/cgroup": f"0::/{parent}/c0ffee\n",
        **{f"sys/fs/cgroup/{parent}/{name}": text for name, text in own.items()},
    }


async def apply(root, files):
    return await TaskCap(gauges_of(root, files)).apply()


async def test_the_parent_of_the_containers_is_capped(tmp_path):
    assert await apply(tmp_path, machine()) == TaskCapFacts(memory=CAP, processes=750)
    assert (tmp_path / "sys/fs/cgroup/docker/memory.max").read_text() == str(CAP)
    assert (tmp_path / "sys/fs/cgroup/docker/pids.max").read_text() == "750"


async def test_a_lower_limit_stays(tmp_path):
    assert (await apply(tmp_path, machine(memory_max=MIB))).memory == MIB


async def test_a_limit_around_the_daemon_too_is_the_size_of_the_machine(tmp_path):
    around = {"sys/fs/cgroup/lxc/pids.max": "400"}
    inside = await apply(tmp_path, machine("lxc/docker", "lxc/daemon") | around)
    beside = await apply(tmp_path, machine("lxc/docker", "daemon") | around)
    assert (inside.processes, beside.processes) == (300, 750)


@pytest.mark.parametrize("parent", ["system.slice", "machine.slice", "shared"])
async def test_a_cgroup_with_programs_of_the_machine_is_not_capped(tmp_path, parent):
    assert await apply(tmp_path, machine(parent, "shared/daemon")) == TaskCapFacts(outside=1)
    assert (tmp_path / f"sys/fs/cgroup/{parent}/memory.max").read_text() == "max"


async def test_containers_that_would_be_killed_at_once_get_no_cap(tmp_path):
    facts = await apply(tmp_path, machine(memory_current=800 * MIB))
    assert facts.obstacle == "the containers have 800MiB already, and the cap would be 736MiB"
    assert (tmp_path / "sys/fs/cgroup/docker/memory.max").read_text() == "max"


async def test_a_limit_that_cannot_be_written_is_explained(tmp_path):
    files = machine()
    files["sys/fs/cgroup/docker/memory.max/folder"] = files.pop("sys/fs/cgroup/docker/memory.max")
    facts = await apply(tmp_path, files)
    assert facts.obstacle.startswith("the memory of /docker cannot be limited")
    assert (facts.memory, facts.processes) == (0, 750)


async def test_containers_without_a_cgroup_are_explained(tmp_path):
    facts = await apply(tmp_path, machine() | {"proc/7/cgroup": "0::/user.slice/rootless\n"})
    assert facts.obstacle.startswith("no cgroup counts the memory of containers")


@pytest.mark.parametrize(("size", "kept"), [(480, 160), (4096, 384), (1 << 20, 2048)])
def test_a_machine_keeps_more_the_larger_it_is(size, kept):
    assert kept_for_machine(Supply.MEMORY, size * MIB) == kept * MIB
