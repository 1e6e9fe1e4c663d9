"""Parsing usage counters from the kernel's files and from an engine's statistics."""

import pytest
from swarmlet.agent.core import counters
from swarmlet.agent.core.counters import UsageCounters
from swarmlet.model.dashboard import ResourceUsage
from swarmlet.runtime.clock import Seconds

ID = "4f" * 32

V1 = f"""9:name=systemd:/docker/{ID}
4:memory:/docker/{ID}
3:cpu,cpuacct:/docker/{ID}
2:blkio:/docker/{ID}
0::/docker/{ID}
"""


def test_usage_is_the_difference_of_two_samples_per_second():
    before = UsageCounters(at=Seconds(10.0), cpu=5_000, memory=70, received=100, sent=1, read=8)
    after = UsageCounters(
        at=Seconds(12.0), cpu=9_000, memory=60, received=400, sent=1, read=9, written=2
    )
    used = ResourceUsage(cpu=2_000, memory=60, received=150, sent=0, read=0, written=1)
    assert counters.usage_between(before, after) == used


def test_reset_counters_of_a_restarted_container_give_no_rates():
    before = UsageCounters(at=Seconds(10.0), cpu=5_000)
    after = UsageCounters(at=Seconds(12.0), cpu=10, memory=3)
    assert counters.usage_between(before, after) == ResourceUsage(memory=3)
    assert counters.usage_between(None, after) == ResourceUsage(memory=3)


def test_a_host_with_both_cgroup_versions_uses_version_1():
    group = counters.parse_cgroup(V1, ID)
    assert group is not None
    assert not group.unified
    assert group.cpu == f"cpuacct/docker/{ID}/cpuacct.usage"
    assert group.memory == f"memory/docker/{ID}/memory.usage_in_bytes"


@pytest.mark.parametrize(
    ("text", "folder"),
    [
        (f"0::/system.slice/docker-{ID}.scope\n", f"system.slice/docker-{ID}.scope"),
        # systemd in the container has made groups of its own there.
        (f"0::/docker/{ID}/init.scope\n", f"docker/{ID}"),
    ],
)
def test_a_containers_cgroup_includes_its_child_groups(text, folder):
    group = counters.parse_cgroup(text, ID)
    assert group is not None
    assert group.unified
    assert group.cpu == f"{folder}/cpu.stat"


def test_a_process_outside_the_container_gives_no_cgroup():
    assert counters.parse_cgroup("0::/system.slice/sshd.service\n", ID) is None


def test_page_cache_is_parsed_in_both_cgroup_versions():
    unified = "anon 1000\ninactive_file 24\nactive_file 3\n"
    assert counters.parse_page_cache(unified, unified=True) == 24
    first = "inactive_file 1\ntotal_inactive_file 25\n"
    assert counters.parse_page_cache(first, unified=False) == 25


def test_cpu_time_of_both_cgroup_versions_is_converted_to_nanoseconds():
    assert counters.parse_cpu_time("usage_usec 12\nuser_usec 9\n", unified=True) == 12_000
    assert counters.parse_cpu_time("12\n", unified=False) == 12


def test_bytes_of_all_disks_are_added_up():
    unified = "8:0 rbytes=10 wbytes=2 rios=1 wios=1 dbytes=0 dios=0\n8:16 8:32 rbytes=5 wbytes=0\n"
    assert counters.parse_block_io(unified, unified=True) == (15, 2)
    first = "8:0 Read 10\n8:0 Write 2\n8:0 Sync 12\n8:0 Total 12\n8:16 Read 5\nTotal 17\n"
    assert counters.parse_block_io(first, unified=False) == (15, 2)
    assert counters.parse_block_io("", unified=True) == (0, 0)


def test_loopback_traffic_is_not_counted():
    text = """Inter-|   Receive                                                |  Transmit
 face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop
    lo:    9000      10    0    0    0     0          0         0  9000 10 0 0 0 0 0 0
  eth0:1592      10    0    0    0     0          0         0       77       1    0    0 0 0 0 0
"""
    assert counters.parse_network_io(text) == {"eth0": (1592, 77)}


def test_iowait_and_steal_time_are_not_counted_as_cpu_usage():
    text = "cpu  100 10 20 5000 400 3 4 50 0 0\ncpu0 100 10 20 5000 400 3 4 50 0 0\n"
    assert counters.parse_host_cpu_time(text, tick=10) == 1370


def test_engine_statistics_are_parsed_into_usage_counters():
    stats = {
        "cpu_stats": {"cpu_usage": {"total_usage": 12}},
        "memory_stats": {"usage": 100, "stats": {"total_inactive_file": 30, "inactive_file": 1}},
        "networks": {
            "eth0": {"rx_bytes": 5, "tx_bytes": 6},
            "eth1": {"rx_bytes": 1, "tx_bytes": 0},
        },
        "blkio_stats": {
            "io_service_bytes_recursive": [
                {"major": 8, "minor": 0, "op": "Read", "value": 7},
                {"major": 8, "minor": 0, "op": "write", "value": 8},
                {"major": 8, "minor": 0, "op": "Total", "value": 15},
            ]
        },
    }
    at = Seconds(1.0)
    counted = UsageCounters(at=at, cpu=12, memory=70, received=6, sent=6, read=7, written=8)
    assert counters.parse_engine_stats(stats, at) == counted


def test_statistics_of_an_ended_container_give_zero_counters():
    stats = {"cpu_stats": {"cpu_usage": {"total_usage": 0}}, "memory_stats": {}, "networks": None}
    assert counters.parse_engine_stats(stats, Seconds(1.0)) == UsageCounters(at=Seconds(1.0))
