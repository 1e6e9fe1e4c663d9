"""Counters of containers and of their host, from files of both versions of control groups."""

import os

import pytest
from swarmlet.agent.core.counters import UsageCounters
from swarmlet.agent.usage import ContainerProcess, KernelCounters
from swarmlet.runtime.clock import SECOND, Seconds

from tests.fakes.kernel import FakeKernel

ID = "4f" * 32
WANTED = {"t1": ContainerProcess(ID, 17)}


@pytest.mark.parametrize("unified", [True, False])
def test_a_container_is_found_by_its_process(tmp_path, unified):
    kernel = FakeKernel(tmp_path, unified=unified)
    kernel.container(ID, 17, cpu=2, memory=300, traffic=40)
    _, found = kernel.counters.read(WANTED)
    at = Seconds(kernel.now)
    assert found == {"t1": UsageCounters(at=at, cpu=2 * SECOND, memory=300, received=40, sent=40)}


def test_the_host_is_counted_once(tmp_path):
    """Not again in its bridges, partitions and volumes."""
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
    _, found = kernel.counters.read(WANTED)
    assert found["t1"].received == 0


def test_of_one_that_has_ended_nothing_is_said(tmp_path):
    """Also when another process has its number by now."""
    kernel = FakeKernel(tmp_path)
    assert kernel.counters.read(WANTED)[1] == {}
    kernel.container("5e" * 32, 17)
    assert kernel.counters.read(WANTED)[1] == {}


def test_this_machine_can_be_read():
    """The real files, whatever they hold."""
    host, _ = KernelCounters().read({})
    assert host.cpu > 0
    assert host.memory > 0
