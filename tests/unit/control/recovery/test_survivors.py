"""A recovery takes the data that machines of the lost cluster still have, if that is newer."""

import pytest
from msgspec.structs import replace
from swarmlet.control.recovery import beginning, progress, survivors
from swarmlet.control.volumes import operations, user_requests
from swarmlet.model.recovery import Recovery
from swarmlet.model.specs import Availability, Mount
from swarmlet.model.volumes.requests import NodeVolume
from swarmlet.state import commands, snapshot

from tests.fakes.rehearsal import rehearse
from tests.fakes.volumes import with_volumes
from tests.fakes.world import a_node, a_service
from tests.unit.control.recovery.lost_cluster import LostCluster
from tests.unit.control.recovery.test_recovery import changed


class Outlived(LostCluster):
    """A survivor such as n1 joins as ``n1+``, with its host name and its disk."""

    def __init__(self, *services, policy="move"):
        super().__init__(policy)
        self.silent = set()
        self.copied_at = 0
        self.has_log = False
        self.nodes(*(a_node(name, availability=Availability.PAUSE) for name in ("n2", "n3")))
        self.deploy(*(services or [with_volumes("db", "data")]))
        self.nodes(a_node("n2"), a_node("n3"))

    def save_state(self):
        self.state = snapshot.snapshot_store(self.store)()

    def outlive(self, *kept, new=(), is_known=True, absent=()):
        """Recover from the saved state, on some former machines and some new ones."""
        self.pass_time(60)
        self.store = view = snapshot.restore_store(self.state)
        hostnames = {name: f"host-{name}" for name in (*kept, *absent) if is_known}
        recovery = Recovery(source="/place", taken_at=self.now, began_at=self.now)
        recovery = replace(recovery, survivors=survivors.describe(view, hostnames))
        self.ok(*beginning.begin(view, recovery, view.cluster_backups))
        self.ok(*[commands.DeleteNode(id=node.id, expect=node.version) for node in view.nodes()])
        self.disks = {f"{name}+": self.disks[name] for name in kept}
        self.calls, self.claims = [], []
        for disk in self.disks.values():
            disk.attempts.clear()
        self.nodes(*(replace(a_node(name), id=f"{name}+") for name in kept))
        self.join(*map(a_node, new))

    def listings(self):
        listings = {n: listed for n, listed in super().listings().items() if n not in self.silent}
        for node_id, listed in listings.items():
            for (name, number), content in self.disks[node_id].snapshots.items():
                if content is not None:
                    snapshots = {number: self.copied_at}
                    copy = NodeVolume(name=name, is_snapshot=True, snapshots=snapshots)
                    listed.append(replace(copy, has_log=self.has_log))
        return listings

    def move_to(self, node_id):
        moved = user_requests.move(self.store, self.group(), self.store.node(node_id), "move")
        self.ok(operations.write(moved))
        self.rest()


def written_since_backup(*services):
    """The volume on n1 has the writes 0 and 1, and its backup only the first."""
    world = Outlived(*services)
    world.back_up()
    world.save_state()
    world.write()
    assert world.data() == {"n1": (0, 1)}
    return world


@pytest.mark.parametrize("new", [(), ("x",)])
def test_a_surviving_machine_keeps_the_writes_since_the_last_backup(new):
    world = written_since_backup()
    world.outlive("n1", new=new)
    world.load()
    assert (world.data(), world.runs(), world.chores()) == ({"n1+": (0, 1)}, {"db"}, [])
    lines = progress.loaded_lines(world.store, world.store.recovery)
    assert list(lines) == ["volume data: keeps the data that is on host-n1"]


def test_an_unmarked_volume_without_a_backup_is_taken_from_the_surviving_node_that_had_it():
    world = Outlived()
    world.ok(operations.write(replace(world.group(), stamp=0)))
    world.save_state()
    world.disks["n1"].stamps.clear()
    world.disks["n2"].volumes["data"] = ("of long ago",)
    world.outlive("n1", "n2")
    world.load()
    assert (world.group().primary, world.runs()) == ("n1+", {"db"})


def test_a_volume_is_found_on_the_survivor_to_which_it_has_moved_since_the_state_was_saved():
    world = written_since_backup()
    world.move_to("n2")
    world.write()
    world.outlive("n1", "n2")
    world.load()
    assert world.data() == {"n2+": (0, 1, 2)}


def test_a_volume_that_has_moved_to_the_lost_machine_comes_from_its_latest_backup():
    world = written_since_backup()
    world.move_to("n2")
    world.back_up()
    world.outlive("n1")
    world.load()
    assert (world.data(), world.runs()) == ({"n1+": (0, 1)}, {"db"})


def test_an_older_volume_of_the_same_name_on_a_survivor_does_not_replace_the_backup():
    world = written_since_backup()
    world.disks["n2"].volumes["data"] = ("of long ago",)
    world.outlive("n2")
    world.load()
    assert (world.data(), world.disks["n2+"].aside) == ({"n2+": (0,)}, [("of long ago",)])


def copied_since_backup():
    """The world, and the node whose copy has the writes 0 and 1."""
    world = written_since_backup(with_volumes("db", "data", volumes_copies="2"))
    world.pass_time(3000)
    world.rest()
    world.copied_at = world.now
    [copy] = world.group().copies
    return world, copy.node_id


@pytest.mark.parametrize(
    ("is_newer", "is_known", "data"),
    [(True, True, (0, 1)), (False, True, (0,)), (True, False, (0,))],
)
def test_a_copy_is_used_only_if_it_is_on_a_former_node_and_newer_than_the_backup(
    is_newer, is_known, data
):
    world, holder = copied_since_backup()
    if not is_newer:
        world.copied_at = world.group().backed_up_at - 1
    world.outlive(holder, is_known=is_known)
    world.load()
    assert (list(world.data().values()), world.runs(), world.is_busy()) == ([data], {"db"}, False)


def test_no_copy_is_used_while_the_repository_cannot_say_whether_it_has_a_later_backup():
    world, holder = copied_since_backup()
    world.unreadable.add("/place/volumes")
    world.outlive(holder)
    world.load()
    assert not world.runs()


def test_a_snapshot_left_on_a_survivor_by_an_operation_is_not_used_as_a_copy():
    world = written_since_backup()
    world.disks["n2"].snapshots["data", 1] = ("a fetched backup of last year",)
    world.copied_at = world.now + 1
    world.outlive("n2")
    world.load()
    assert world.data() == {"n2+": (0,)}


def test_an_unrecorded_database_copy_on_a_surviving_node_wins_over_an_old_volume_there():
    world = written_since_backup()
    world.disks["n2"].snapshots["data", 1] = (0, 1)
    world.disks["n2"].volumes["data"] = ("of long ago",)
    world.copied_at = world.now + 1
    world.has_log = True
    world.outlive("n2")
    world.load()
    assert world.data()["n2+"] == (0, 1)


def test_the_user_must_choose_the_data_if_a_machine_outside_the_lost_cluster_has_the_volume():
    """It has left by hand, or has the volume from a rehearsal."""
    world = written_since_backup()
    world.outlive("n1", is_known=False)
    world.load()
    assert (world.data(), world.runs()) == ({"n1+": (0, 1)}, set())
    [chore] = world.chores()
    assert "swarmlet volume move data host-n1 --from host-n1" in chore


def test_a_rehearsal_restores_the_backup_even_if_its_machine_has_newer_data():
    world = written_since_backup()
    world.ok(rehearse(world.store))
    world.save_state()
    world.outlive("n1", is_known=False)
    world.load()
    assert world.data() == {"n1+": (0,)}


def test_no_backup_is_restored_while_a_survivor_does_not_list_its_volumes():
    world = written_since_backup()
    world.silent.add("n1+")
    world.outlive("n1", new=["x"])
    world.load()
    assert (world.data(), world.runs()) == ({"n1+": (0, 1)}, set())
    assert "does not answer" in world.chores()[0]
    world.silent.clear()
    world.load()
    assert (world.data(), world.runs()) == ({"n1+": (0, 1)}, {"db"})


def test_no_backup_is_restored_while_the_survivor_with_the_volume_has_not_joined():
    world = written_since_backup()
    world.outlive(absent=["n1"], new=["x"])
    world.load()
    assert (world.data(), world.runs()) == ({}, set())
    assert "host-n1, which has not joined" in world.chores()[0]


def test_nothing_starts_if_a_surviving_machine_has_only_some_volumes_of_a_service():
    world = written_since_backup(with_volumes("db", "data", "log"))
    del world.disks["n1"].volumes["log"]
    world.outlive("n1")
    world.load()
    assert (world.data(), world.runs()) == ({"n1+": (0, 1)}, set())


FOLDER = Mount(type="bind", source="/srv/files", target="/files")
UNMANAGED = {
    "a volume": with_volumes("db", "data"),
    "a folder": changed(a_service("db", replicas=1), mounts=[FOLDER]),
}


@pytest.mark.parametrize("service", UNMANAGED.values(), ids=UNMANAGED)
@pytest.mark.parametrize(
    ("kept", "new", "chore"),
    [
        ("n1", [], ""),
        ("n1", ["x"], "--constraint-add node.hostname==host-n1"),
        ("n2", [], "stays stopped"),
    ],
)
def test_a_service_with_unmanaged_data_starts_only_if_it_is_bound_to_the_node_that_has_it(
    service, kept, new, chore
):
    world = Outlived(service, policy="none")
    assert [task.node_id for task in world.running("db")] == ["n1"]
    world.save_state()
    world.outlive(kept, new=new)
    world.load()
    assert world.runs() == (set() if chore else {"db"})
    assert [chore in text for text in world.chores()] == [True] * bool(chore)


def test_a_service_stays_stopped_if_one_of_its_replicas_had_its_data_on_a_lost_machine():
    world = Outlived(a_service("other"), policy="none")
    world.deploy(with_volumes("db", "data", replicas=3))
    world.save_state()
    world.outlive(world.running("db")[0].node_id)
    world.load()
    assert world.runs() == {"other"}


@pytest.mark.parametrize(("later", "primary"), [(1, "n2+"), (0, None)])
def test_of_two_surviving_volumes_the_newer_is_used_and_a_tie_is_left_to_the_user(later, primary):
    """It has failed over from n1 to n2 since the state was saved."""
    world = written_since_backup()
    world.disks["n2"].volumes["data"] = (0, 1, "after the failover")
    world.disks["n2"].stamps["data"] = world.disks["n1"].stamps["data"] + later
    world.outlive("n1", "n2")
    world.load()
    assert [task.node_id for task in world.running("db")] == ([primary] if primary else [])


def test_the_user_must_choose_if_a_restore_had_begun_to_replace_a_surviving_volume():
    world = written_since_backup()
    world.ok(operations.write(replace(world.group(), incomplete=True)))
    world.save_state()
    world.outlive("n1")
    world.load()
    assert not world.runs()
    assert "a restore had begun" in world.chores()[0]
