"""Which nodes get a database's task and secrets for a trial."""

import pytest
from msgspec.structs import replace
from swarmlet.errors import NotFound
from swarmlet.features.volumes.messages import RequestRefused
from swarmlet.features.volumes.trial_tasks import with_task
from swarmlet.model.specs import Placement
from swarmlet.model.volumes.records import BackupSpec, OperationKind
from swarmlet.model.volumes.requests import TryCopy, TryVolumes

from tests.unit.control.volumes.cluster import operation
from tests.unit.control.volumes.test_trial_replays import started


def trial_on(world, node_id):
    request = TryCopy(names=("data",), attempt=1, snapshot=1)
    op = operation(OperationKind.REPLAY, node_id)
    return with_task(world.store, world.group(), op, request)


def test_a_trial_does_not_start_a_service_on_a_node_that_its_constraints_exclude():
    world = started()
    assert trial_on(world, "n2").task.service_name == "name-web"
    service = world.store.service("web")
    spec = service.spec
    template = replace(spec.task_template, placement=Placement(constraints=("node.id!=n2",)))
    world.service(replace(service, spec=replace(spec, task_template=template)))
    with pytest.raises(RequestRefused, match=r"node host-n2 .*constraint"):
        trial_on(world, "n2")


def test_a_trial_on_a_node_that_was_removed_is_refused_and_blames_no_log():
    with pytest.raises(RequestRefused, match="its node was removed"):
        trial_on(started(), "gone")


def test_a_verification_starts_no_task_of_a_service_that_was_removed():
    world = started()
    backup = BackupSpec(repository="/b", service_id="gone")
    op = replace(operation(OperationKind.VERIFY, "n2"), backup=backup)
    request = TryVolumes(names=("data",), attempt=1, snapshot=1, command="")
    with pytest.raises(NotFound, match="its service was removed"):
        with_task(world.store, world.group(), op, request)
