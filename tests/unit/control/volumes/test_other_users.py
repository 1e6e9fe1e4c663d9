"""Services that mount a managed volume and do not follow it: only writers block, and say so."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import grouping, notes, operations, planner
from swarmlet.errors import FailedPrecondition
from swarmlet.model.notices import texts_of
from swarmlet.model.specs import Global, ServiceMode
from swarmlet.model.volumes.records import OperationKind, OperationPhase
from swarmlet.model.volumes.requests import NodeVolume, VolumeReply
from swarmlet.state import formats

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.unit.control.volumes.cluster import deployed, operation
from tests.unit.control.volumes.test_protection import ask_restore, backed_up, problems
from tests.unit.control.volumes.test_volumes import move

COPIES = {"volumes_copies": "2"}
BLOCKS = "service name-logs has volume data open for writing"


def on_each_node(kind, source="data", *, read_only=False):
    settings = {} if kind == "global" else {"volumes_policy": "none"}
    service = with_volumes("logs", source, replicas=3, **settings)
    template = service.spec.task_template
    mounts = tuple(replace(mount, read_only=read_only) for mount in template.container.mounts)
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    mode = ServiceMode(global_=Global()) if kind == "global" else service.spec.mode
    return replace(service, spec=replace(service.spec, task_template=template, mode=mode))


def warnings(world, service):
    return "\n".join(texts_of(notes.volume_warnings(world.store, service.spec)))


@pytest.mark.parametrize("kind", ["global", "policy none"])
@pytest.mark.parametrize("read_only", [False, True])
def test_both_services_are_warned_of_a_writer_and_it_is_a_problem(kind, read_only):
    world, logs = deployed(**COPIES), on_each_node(kind, read_only=read_only)
    at_creation = warnings(world, logs)
    world.service(logs)
    world.run()
    said = [
        BLOCKS in text for text in (at_creation, warnings(world, world.found()), problems(world))
    ]
    assert said == [not read_only] * 3


@pytest.mark.parametrize(
    ("read_only", "on_n2", "primary", "candidates"),
    [
        (True, {"size": 0}, "", ()),
        (True, {}, "n2", ()),
        (True, {"size": 0, "stamp": 1}, "n2", ()),
        (False, {"size": 0}, "", ("n1", "n2")),
    ],
    ids=["all-empty", "one-has-files", "one-was-a-primary", "writer"],
)
def test_an_empty_volume_that_a_reader_has_made_is_no_data(read_only, on_n2, primary, candidates):
    world = VolumeWorld()
    world.service(on_each_node("global", read_only=read_only))
    world.run()
    listings = {"n1": [NodeVolume(name="data", size=0)], "n2": [NodeVolume(name="data", **on_n2)]}
    group = grouping.locate(world.store, "data", listings)
    assert (group.primary, group.candidates) == (primary, candidates)


def test_a_writer_of_one_slots_volume_is_warned():
    world = deployed("d{{.Task.Slot}}", **COPIES)
    assert "has volume d1 open" in warnings(world, on_each_node("global", "d1"))
    assert warnings(world, on_each_node("global", "dx")) == ""


@pytest.mark.parametrize(
    "request_it",
    [
        ask_restore,
        lambda w: move(w, "data", "n3"),
        lambda w: move(w, "data", "n2", "n2", force=True),
    ],
    ids=["restore", "move", "failover"],
)
def test_a_request_is_refused_beside_a_writer_and_done_beside_a_reader(request_it):
    world = backed_up(**COPIES)
    world.service(on_each_node("global"))
    world.run()
    with pytest.raises(FailedPrecondition, match=BLOCKS):
        request_it(world)
    world.update(on_each_node("global", read_only=True))
    world.finish("logs")
    request_it(world)
    assert [result.failures for result in world.group().results if result.request_id] == [0]


@pytest.mark.parametrize(
    "request_it", [ask_restore, lambda w: move(w, "data", "n3")], ids=["restore", "move"]
)
def test_a_request_beside_a_reader_on_an_older_node_fails_before_a_task_stops(
    monkeypatch, request_it
):
    world = backed_up()
    world.service(on_each_node("global", read_only=True))
    world.run()
    old = {world.group().primary: formats.V0_3}
    monkeypatch.setattr(world, "format_of", lambda node: old.get(node, formats.NEWEST))
    before = world.running()
    request_it(world)
    assert "which runs an older release of swarmlet; upgrade it" in str(world.group().outcomes)
    assert world.running() == before


@pytest.mark.parametrize("kind", ["global", "policy none"])
def test_a_reader_gets_a_new_task_once_the_files_under_it_were_replaced(kind):
    world = deployed(**COPIES)
    world.service(on_each_node(kind, read_only=True))
    world.run()
    before, install = world.wanted("logs"), operation(OperationKind.FAILOVER, "n2")
    assert planner.restart_readers(world.store, install, VolumeReply(), world.new_id) == []
    install = replace(install, phase=OperationPhase.INSTALL)
    assert planner.restart_readers(world.store, install, VolumeReply(error="x"), world.new_id) == []
    world.ok(*planner.restart_readers(world.store, install, VolumeReply(), world.new_id))
    world.run()
    assert [task.node_id for task in before if task not in world.wanted("logs")] == ["n2"]
    assert len(world.running("logs")) == 3


def test_a_plain_writer_on_the_node_of_a_copy_is_a_problem_also_after_an_image_error():
    world = deployed(**COPIES)
    for obstacle in ({"image_error": "No such image"}, {"writer": "look"}):
        [copy] = (group := world.group()).copies
        world.ok(operations.note_copy(world.store, group, copy, replace(copy, **obstacle)))
    assert "would not take over: container look writes to a volume of this name" in problems(world)


def test_a_plain_writer_is_not_recorded_while_a_manager_has_an_older_release():
    world = deployed(**COPIES)
    world.store.format = formats.V0_3
    [copy] = (group := world.group()).copies
    assert operations.note_copy(world.store, group, copy, replace(copy, writer="look")) is None
