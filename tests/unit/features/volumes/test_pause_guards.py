"""A pause freezes exactly the writers of a volume, or fails. Cgroups are plain files."""

import time

import pytest
import trio
from swarmlet.agent.volumes import pause
from swarmlet.errors import FailedPrecondition

from tests.unit.features.volumes.test_server import NAMES, cgroup

__all__ = ["cgroup"]


@pytest.mark.parametrize(
    "fields",
    [
        {"State": "paused"},
        {"Mounts": [{"Name": "data", "RW": False}]},
        {"Mounts": [{"Name": "other", "RW": True}]},
    ],
    ids=["paused-by-a-user", "read-only", "other-volume"],
)
async def test_a_container_that_cannot_write_to_the_volume_is_not_paused(cgroup, fields):
    cgroup.engine.users[0] |= fields
    async with cgroup.pauser.paused(NAMES, 60):
        assert not (cgroup.folder / "cgroup.freeze").exists()


async def test_a_pause_fails_if_the_containers_process_is_in_another_cgroup(cgroup, tmp_path):
    (tmp_path / "7/cgroup").write_text("0::/system.slice/other.service\n")
    with pytest.raises(FailedPrecondition, match="has no cgroup to pause"):
        async with cgroup.pauser.paused(NAMES, 60):
            pass


async def test_no_work_is_done_in_a_pause_whose_freeze_failed(cgroup):
    (cgroup.folder / "cgroup.events").unlink()
    work = []
    with pytest.raises(FailedPrecondition, match=r"the pause failed.*cgroup\.events"):
        async with cgroup.pauser.paused(NAMES, 60):
            work.append("copied")
    assert (work, cgroup.is_frozen()) == ([], False)


async def test_a_pause_fails_if_its_time_limit_passed_while_the_daemon_was_stalled(
    cgroup, mock_clock
):
    def stall_until_thawed():
        while (cgroup.folder / "cgroup.freeze").read_text() != "0":
            time.sleep(0.01)

    with pytest.raises(pause.PauseExpired):
        async with cgroup.pauser.paused(NAMES, 0.05):
            stall_until_thawed()


async def test_a_second_pause_of_a_container_waits_for_the_first(cgroup):
    async def pause_again():
        async with cgroup.pauser.paused(NAMES, 60):
            pass

    async with trio.open_nursery() as nursery, cgroup.pauser.paused(NAMES, 60):
        nursery.start_soon(pause_again)
        await trio.testing.wait_all_tasks_blocked()
        assert cgroup.pauser.between_pauses().statistics().tasks_waiting == 1
