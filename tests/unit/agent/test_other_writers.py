"""For which containers outside the cluster a starting task waits, and which it only names."""

from contextlib import nullcontext
from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.agent.volumes.other_writers import check_other_writers, require_no_twin
from swarmlet.engine.core.convert import ATTACHED_LABEL, ONE_OFF_LABEL, OWNS_DATA, TASK_LABEL
from swarmlet.errors import VolumeInUse
from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec, VolumeOptions
from swarmlet.model.volumes.labels import POLICY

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
async def test_a_task_waits_only_for_a_container_that_seems_to_run_the_same_program(
    containers, expected
):
    assert await outcome(*containers) == expected


@pytest.mark.parametrize(("kind", "expected"), [(OWNS_DATA, WAITS), ("true", "")])
async def test_a_task_waits_for_a_one_off_only_if_the_one_off_owns_the_data(kind, expected):
    labels = {ONE_OFF_LABEL: kind, ATTACHED_LABEL: "o1"}
    assert await outcome(container() | {"Names": ["/db.run.o1"], "Labels": labels}) == expected


async def test_a_container_that_only_inherits_the_labels_of_a_one_off_counts_as_plain():
    labels = {ONE_OFF_LABEL: "true", ATTACHED_LABEL: "o1"}
    assert await outcome(container() | {"Labels": labels}) == WAITS


async def test_a_task_does_not_wait_for_a_backup_container_on_a_managed_volume():
    assert await outcome(container("restic"), volumes={"data": 7}) == "old-db-1"


async def test_a_task_that_only_reads_a_volume_waits_for_no_other_container():
    assert await outcome(container(), read_only=True) == ""


async def test_with_policy_none_a_task_reports_another_writer_but_does_not_wait_for_it():
    labels = {"swarmlet.volumes.policy": "none"}
    assert await outcome(container(), service_labels=labels) == "old-db-1"


def database(service_id, *, labels=None, subpath="", **container):
    options = VolumeOptions(subpath=subpath)
    mounts = (Mount(type="volume", source="data", target="/db", volume_options=options),)
    spec = ContainerSpec(**{"image": "postgres:17", "mounts": mounts} | container)
    return replace(
        task(),
        service_id=service_id,
        service_labels=labels or {},
        spec=TaskSpec(container_spec=spec),
        volumes={"data": 0},
    )


@pytest.mark.parametrize(
    ("new", "declared", "waits"),
    [
        pytest.param(database("pg"), "/db/", True, id="renamed"),
        pytest.param(database("pg", image="postgres:17.2"), "/db", True, id="renamed-and-patched"),
        pytest.param(database("pg"), "/elsewhere", False, id="equal-workers"),
        pytest.param(database("pg", args=("backup",)), "/db", False, id="other-command"),
        pytest.param(database("pg", env=("ROLE=cron",)), "/db", False, id="other-variables"),
        pytest.param(database("pg", subpath="pg"), "/db", False, id="other-subpath"),
        pytest.param(database("db"), "/db", False, id="replica"),
        pytest.param(replace(database("pg"), volumes={}), "/db", False, id="no-policy"),
        pytest.param(database("pg", labels={POLICY.name: "stay"}), "/db", False, id="own-policy"),
    ],
)
async def test_a_task_waits_for_a_second_service_that_runs_the_same_database_on_its_volume(
    new, declared, waits
):
    engine = mock.AsyncMock()
    engine.declared_volumes.return_value = [declared]
    with pytest.raises(VolumeInUse) if waits else nullcontext():
        await require_no_twin(engine, new, "its-container", [database("db"), new])
