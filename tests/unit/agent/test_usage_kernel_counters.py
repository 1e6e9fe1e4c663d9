"""Counters of containers and of their host, from files of both versions of control groups."""

import os

import pytest
from swarmlet.agent.core.counters import UsageCounters
from swarmlet.agent.usage import ContainerProcess, KernelCounters
from swarmlet.runtime.clock import SECOND, Seconds

from tests.fakes.kernel import FakeKernel

ID = "4f" * 32
PROCESSES = {"t1": ContainerProcess(ID, 17)}


@pytest.mark.parametrize("unified", [True, False])
def test_a_container_is_found_by_its_process(tmp_path, unified):
    kernel = FakeKernel(tmp_path, unified=unified)
    kernel.container(ID, 17, cpu=2, memory=300, traffic=40)
    kernel.memory_peak(ID, 700)
    _, counters = kernel.counters.read(PROCESSES)
    at = Seconds(kernel.now)
    assert counters == {
        "t1": UsageCounters(
            at=at, cpu=2 * SECOND, memory=300, received=40, sent=40, memory_peak=705, page_cache=5
        )
    }


def test_host_counters_do_not_count_virtual_devices_twice(tmp_path):
    kernel = FakeKernel(tmp_path)
    kernel.host(cpu=3, memory=7, traffic=50, disk=2)
    host, _ = kernel.counters.read({})
    assert host == UsageCounters(
        at=Seconds(kernel.now),
        cpu=3 * SECOND,
        memory=7 * 1024,
        received=50,
        sent=50,
        read=1024,
        written=1024,
    )


def test_a_container_in_its_hosts_network_has_no_traffic_of_its_own(tmp_path):
    kernel = FakeKernel(tmp_path)
    kernel.container(ID, 17, traffic=40)
    (tmp_path / "proc/17/ns/net").unlink()
    os.link(tmp_path / "proc/self/ns/net", tmp_path / "proc/17/ns/net")
    _, counters = kernel.counters.read(PROCESSES)
    assert counters["t1"].received == 0


def test_exited_container_has_no_counters(tmp_path):
    """That also holds when another process has reused its PID."""
    kernel = FakeKernel(tmp_path)
    assert kernel.counters.read(PROCESSES)[1] == {}
    kernel.container("5e" * 32, 17)
    assert kernel.counters.read(PROCESSES)[1] == {}


def test_counters_of_the_real_host_can_be_read():
    host, _ = KernelCounters().read({})
    assert host.cpu > 0
    assert host.memory > 0
