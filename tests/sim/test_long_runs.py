"""A simulated cluster keeps its memory and disk level, and writes nothing while it is idle."""

from unittest import mock

import pytest
import trio
from swarmlet.consensus.interface import RaftSettings

from tests.sim.cluster.day import Day, Usage, growth
from tests.sim.cluster.disk import Disk


class IdleDay(Day):
    """Deploys, and then counts the syncs and the changed files of twenty idle minutes."""

    async def _work(self):
        await super()._work()
        await trio.sleep(30)
        disks = [machine.disk for machine in self.machines.values()]
        before, lines = [disk.image() for disk in disks], len(self.story)
        with mock.patch.object(Disk, "sync") as sync:
            await trio.sleep(1200)
        changed = set()
        for disk, image in zip(disks, before, strict=True):
            differences = disk.image().items() ^ image.items()
            changed |= {name.partition("/")[0] for name, _ in differences}
        self.writes = {"syncs": sync.call_count, "files": changed, "log": self.story[lines:]}


def test_an_idle_cluster_never_syncs_to_disk_and_writes_only_its_usage_peaks(tmp_path):
    day = IdleDay(tmp_path, 2)
    day.simulate()
    assert day.checks.failure is None
    assert day.writes == {"syncs": 0, "files": {"peaks"}, "log": []}


@pytest.mark.release
def test_repeated_deployments_do_not_grow_memory_or_disk_use(tmp_path):
    day = Day(tmp_path, 72, period=20.0)
    day.raft_settings = RaftSettings(snapshot_entries=100, retain_entries=10)
    day.log_retention = "2m"
    with mock.patch("swarmlet.manager.event_log.EVENTS_KEPT", 50):
        day.simulate()
    assert day.checks.failure is None
    assert not growth(day.samples)


def test_the_leak_check_reports_steadily_rising_usage():
    samples = [Usage(200 * n, 0, files=n % 7, containers=n, tasks=0) for n in range(90)]
    assert growth(samples) == {"blocks": 6000, "containers": 30}
