"""For which containers outside the cluster a starting task waits, and which it only names."""

from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.agent.volumes.other_writers import check_other_writers
from swarmlet.engine.core.convert import TASK_LABEL
from swarmlet.errors import VolumeInUse
from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec

from tests.rig import task

WAITS = "waits"


def container(image="postgres:16", *, path="/db", state="running", writes=True, task_id=""):
    return {
        "Names": ["/old-db-1"],
        "Image": image,
        "State": state,
        "Labels": {TASK_LABEL: task_id} if task_id else {},
        "Mounts": [{"Name": "data", "Destination": path, "RW": writes}],
    }


async def outcome(*containers, read_only=False, **fields):
    mounts = (Mount(type="volume", source="data", target="/db/", read_only=read_only),)
    image = "docker.io/library/postgres:17@sha256:" + "0" * 64
    spec = TaskSpec(container_spec=ContainerSpec(image=image, mounts=mounts))
    engine = mock.AsyncMock()
    engine.volume_users.return_value = list(containers)
    try:
        return await check_other_writers(engine, replace(task(), spec=spec, **fields))
    except VolumeInUse:
        return WAITS


EARLIER_TASK = container(state="exited", task_id="t")


@pytest.mark.parametrize(
    ("containers", "expected"),
    [
        pytest.param([container()], WAITS, id="same-database"),
        pytest.param([container(state="paused")], WAITS, id="paused"),
        pytest.param([container(), EARLIER_TASK], WAITS, id="started-again-later"),
        pytest.param([container("pgvector/pgvector")], WAITS, id="there-first"),
        pytest.param(
            [container("pgvector/pgvector"), container(state="created", task_id="t")],
            WAITS,
            id="there-before-the-first-start",
        ),
        pytest.param([container("restic"), EARLIER_TASK], "old-db-1", id="volumes-from"),
        pytest.param([container(path="/backup")], "old-db-1", id="other-path"),
        pytest.param([container(writes=False)], "", id="reader"),
        pytest.param([container(state="exited")], "", id="stopped"),
        pytest.param([container(task_id="t")], "", id="task"),
    ],
)
async def test_a_task_waits_only_for_what_looks_like_its_own_program(containers, expected):
    assert await outcome(*containers) == expected


async def test_a_stamp_shows_that_the_service_was_there_before_a_backup():
    assert await outcome(container("restic"), volumes={"data": 7}) == "old-db-1"


async def test_a_task_that_only_reads_has_no_rival():
    assert await outcome(container(), read_only=True) == ""


async def test_with_policy_none_the_other_writer_is_only_named():
    labels = {"swarmlet.volumes.policy": "none"}
    assert await outcome(container(), service_labels=labels) == "old-db-1"
