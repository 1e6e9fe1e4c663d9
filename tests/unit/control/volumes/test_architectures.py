"""A volume's data stays on the processor architecture that wrote it, unless somebody says so."""

import pytest
from msgspec.structs import replace
from swarmlet.control.volumes import (
    architectures,
    notes,
    operations,
    settings,
    sources,
    user_requests,
)
from swarmlet.model.specs import Availability, Placement, Platform
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.state.commands import DeleteNode

from tests.fakes.volumes import VolumeWorld, with_volumes
from tests.fakes.world import a_node
from tests.unit.control.recovery.lost_cluster import LostCluster
from tests.unit.control.volumes.cluster import deployed, lose, operation, wait
from tests.unit.control.volumes.test_failover import holders, with_template
from tests.unit.control.volumes.test_protection import problems

SETTINGS = {"volumes_copies": "2", "volumes_policy": "move"}
AMD, ARM = (Platform(os="linux", architecture=name) for name in ("amd64", "arm64"))
FOREIGN = "is arm64, and the data was written on amd64"


def give(world, **names):
    for node_id, name in names.items():
        world.nodes(a_node(node_id, platform=Platform(os="linux", architecture=name)))


def mixed(n3="aarch64"):
    world = VolumeWorld()
    give(world, n1="x86_64", n2="aarch64", n3=n3)
    world.disks["n1"].volumes["data"] = ("first",)
    world.service(with_volumes("web", "data", **SETTINGS))
    place(world, platforms=(AMD, ARM))
    return world


def place(world, **placement):
    world.service(with_template(world.found(), placement=Placement(**placement)))
    world.rest()


def upgraded():
    """The only copy was made on another architecture, as an earlier release did."""
    world = deployed(**SETTINGS)
    give(world, n1="x86_64", n2="aarch64", n3="arm64")
    world.rest()
    return world


@pytest.mark.parametrize("spelling", ["x86_64", "amd64"])
def test_copies_drains_and_verifications_take_a_node_of_the_same_architecture(spelling):
    world = mixed(n3=spelling)
    assert holders(world) == ["n3"]
    group = replace(world.group(), copies=())
    assert settings.choose_verifier(world.store, group, world.found(), lambda _: True) == "n3"
    world.availability("n1", Availability.DRAIN)
    wait(world, 1)
    assert world.group().primary == "n3"


def test_without_such_a_node_no_copy_is_made_and_a_drain_waits_and_both_say_why():
    world = mixed()
    assert not holders(world)
    assert f"node host-n2 {FOREIGN}" in problems(world)
    world.availability("n1", Availability.DRAIN)
    wait(world, 1)
    (waiting,) = notes.drain_waits(world.store, "n1")
    assert FOREIGN in waiting.message


def test_an_earlier_copy_on_another_architecture_stays_fresh_but_waits_for_a_user():
    world = upgraded()
    wait(world, 601)
    assert world.group().copies[0].data_at == world.now
    assert f"would not take over: its node {FOREIGN}" in problems(world)
    lose(world)
    assert world.group().primary == "n1"
    assert f"although its node {FOREIGN}" in sources.ways_to_data(world.store, world.group())
    choice, node = user_requests.DataChoice("n2"), world.store.node("n2")
    chosen = user_requests.move_from(world.store, world.group(), node, choice, "asked")
    world.ok(operations.write(chosen))
    world.rest()
    assert (
        "written on amd64, and node host-n2 is arm64" in world.group().result(Kind.FAILOVER).message
    )
    assert world.group().architecture == "arm64"


def test_an_earlier_copy_goes_to_a_node_of_the_same_architecture():
    world = upgraded()
    give(world, n3="amd64")
    wait(world, 1)
    assert holders(world) == ["n3"]


def test_the_architecture_is_remembered_when_the_primary_is_removed():
    world = upgraded()
    lose(world)
    world.ok(DeleteNode(id="n1", expect=world.store.node("n1").version))
    wait(world, 301)
    assert world.group().primary == "n1"
    assert not sources.restoring_node(world.store, world.group())


def test_the_advised_constraint_lets_the_copy_take_over():
    world = upgraded()
    assert f"--constraint-add '{architectures.ANY}' name-web" in problems(world)
    place(world, constraints=(architectures.ANY,))
    assert not problems(world)
    lose(world)
    assert world.group().primary == "n2"


def test_one_service_cannot_allow_another_architecture_for_the_others():
    world = upgraded()
    world.service(with_volumes("tool", "data"))
    place(world, constraints=(architectures.ANY,))
    assert f"'{architectures.ANY}' name-tool" in problems(world)


@pytest.mark.parametrize(
    "placement", [{"platforms": (ARM,)}, {"constraints": ("node.platform.arch==aarch64",)}]
)
def test_data_follows_a_service_that_asks_for_another_architecture(placement):
    world = mixed()
    world.service(with_template(world.found(), placement=Placement(**placement)))
    (warning,) = notes.volume_warnings(world.store, world.found().spec)
    assert "moves: the data was written on amd64" in warning.text
    wait(world, 1)
    assert world.group().primary == "n2"
    assert "written on amd64" in world.group().result(Kind.MOVE).message


def test_data_does_not_follow_a_constraint_that_only_happens_to_mean_another_architecture():
    world = mixed()
    place(world, constraints=("node.id==n3",))
    wait(world, 1)
    assert (world.group().primary, world.group().apart, world.running()) == ("n1", (), [])
    assert "swarmlet volume move data host-n3" in problems(world)


def test_a_backup_that_names_no_architecture_counts_as_written_by_its_volumes_node():
    world = upgraded()
    world.backups.append({"data": ("first",)})
    request = operation(Kind.RESTORE, "n3", request_id="asked")
    world.ok(operations.write(user_requests.restore(world.store, world.group(), request)))
    world.rest()
    assert "written on amd64" in world.group().result(Kind.RESTORE).message


@pytest.mark.parametrize(("second", "home"), [(AMD, "y"), (ARM, "x")])
def test_a_recovery_prefers_the_datas_architecture_and_warns_of_another(second, home):
    world = LostCluster()
    world.deploy(with_volumes("web", "data"))
    world.back_up()
    world.ok(operations.write(replace(world.group(), architecture="")))
    world.recover(a_node("x", platform=ARM), a_node("y", platform=second))
    assert world.group().primary == home
    assert ("written on amd64" in world.group().result(Kind.RESTORE).message) == (second == ARM)
