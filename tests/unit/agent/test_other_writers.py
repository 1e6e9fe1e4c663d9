"""For which containers outside the cluster a starting task waits, and which it only names."""

from contextlib import nullcontext
from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.agent.volumes.other_writers import check_other_writers, require_only_writer
from swarmlet.engine.core.convert import ATTACHED_LABEL, ONE_OFF_LABEL, OWNS_DATA, TASK_LABEL
from swarmlet.errors import VolumeInUse
from swarmlet.model.compose_projects import CREATED_LABEL, PROJECT_LABEL
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec, VolumeOptions
from swarmlet.model.volumes.writers import SHARES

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
        pytest.param([container(), EARLIER_TASK], "old-db-1", id="came-later"),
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
async def test_a_task_waits_only_for_a_container_whose_place_it_takes(containers, expected):
    assert await outcome(*containers) == expected


@pytest.mark.parametrize(("project", "expected"), [("shop", WAITS), ("backups", "old-db-1")])
async def test_a_task_waits_for_the_compose_project_that_its_stack_has_replaced(project, expected):
    old = container() | {"Labels": {CREATED_LABEL: "", PROJECT_LABEL: project}}
    assert await outcome(old, EARLIER_TASK, service_labels={STACK_LABEL: "shop"}) == expected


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


def database(name, shares=None, *, subpath="", stack="shop", job=False, **mount):
    options = VolumeOptions(subpath=subpath)
    fields = {"type": "volume", "source": "data", "target": f"/{name}"} | mount
    spec = ContainerSpec(mounts=(Mount(**fields, volume_options=options),))
    labels = {STACK_LABEL: stack} | ({SHARES.name: shares} if shares else {})
    own = TaskSpec(container_spec=spec)
    return replace(task(), service_name=name, service_labels=labels, spec=own, job=job)


@pytest.mark.parametrize(
    ("new", "running", "waits"),
    [
        pytest.param(database("pg", "none"), database("db", "none"), True, id="renamed"),
        pytest.param(database("pg", "none"), database("db"), True, id="renamed-after-upgrade"),
        pytest.param(database("pg"), database("db", "none"), True, id="older-one-returns"),
        pytest.param(database("pg", "db:logs"), database("db"), True, id="shares-another-volume"),
        pytest.param(database("pg", "db:data"), database("db", "none"), False, id="names-it"),
        pytest.param(database("pg", "none"), database("db", "pg:data"), False, id="is-named"),
        pytest.param(database("pg"), database("db"), False, id="no-records"),
        pytest.param(database("pg", "none", stack="b"), database("db"), False, id="other-stack"),
        pytest.param(database("db", "none"), database("db", "none"), False, id="replica"),
        pytest.param(database("pg", job=True), database("db", "none"), False, id="job"),
        pytest.param(database("pg", read_only=True), database("db", "none"), False, id="reader"),
        pytest.param(database("pg", subpath="a"), database("db", "none"), True, id="part-of-it"),
        pytest.param(
            database("pg", subpath="a"), database("db", "none", subpath="b"), False, id="parts"
        ),
        pytest.param(
            database("pg", source="{{.Service.Name}}"),
            database("db", "none", source="{{.Service.Name}}"),
            False,
            id="a-volume-each",
        ),
    ],
)
def test_a_task_waits_for_another_service_unless_a_file_gave_the_volume_to_both(
    new, running, waits
):
    with pytest.raises(VolumeInUse) if waits else nullcontext():
        require_only_writer(new, [running, new])
