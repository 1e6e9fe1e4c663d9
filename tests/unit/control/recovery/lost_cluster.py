"""A cluster on model disks that is backed up, loses all its nodes, and recovers on others."""

from msgspec.structs import replace
from swarmlet.control.recovery import beginning, progress, volumes
from swarmlet.control.volumes import operations, settings, user_requests
from swarmlet.model.cluster_backups.settings import ClusterBackups
from swarmlet.model.objects import Cluster, JoinTokens, RootCa
from swarmlet.model.recovery import Recovery
from swarmlet.model.specs import ClusterSpec
from swarmlet.model.volumes import requests as rpc
from swarmlet.state import commands

from tests.fakes.volumes import Disk, VolumeWorld
from tests.fakes.world import a_node

PLACE = ClusterBackups(place="/place", secret=b"RESTIC_PASSWORD=admin")


class LostCluster(VolumeWorld):
    def __init__(self, policy="move", place=PLACE):
        super().__init__()
        founded = Cluster(
            id="c",
            spec=ClusterSpec(),
            root_ca=RootCa(cert="", key=""),
            tokens=JoinTokens(worker="", manager=""),
            volume_policy=policy,
        )
        self.ok(commands.PutCluster(cluster=founded, expect=0))
        self.ok(commands.SetClusterBackups(settings=place))
        #: The repository and the time of each of ``backups``, whose IDs count from 1.
        self.saved = []
        self.unreadable = set()
        #: The IDs of the backups that are marked as those of a new volume.
        self.marked = set()

    def deploy(self, *services):
        for service in services:
            self.service(service)
        self.rest()
        self.write()

    def back_up(self, *names):
        for name in names or [group.id for group in self.store.volumes.ordered()]:
            self.pass_time(1)
            group = self.group(name)
            spec = settings.backup_spec(self.store, group, {})
            self.ok(operations.write(user_requests.back_up(self.store, group, spec, self.new_id())))
            self.rest()

    def _on_primary(self, disk, request):
        if isinstance(request, rpc.BackUpVolumes):
            self.saved.append((request.backup.repository, self.now))
        return super()._on_primary(disk, request)

    def _latest_record(self, request):
        record = super()._latest_record(request)
        return replace(record, data_at=self.saved[int(record.backup_id) - 1][1])

    def _fetch(self, disk, request):
        backup = self.backups[int(request.backup.backup_id or 0) - 1]
        held = {name: content for name, content in backup.items() if name in request.names}
        disk.snapshots |= {(name, request.attempt): content for name, content in held.items()}
        return rpc.VolumeReply(names=tuple(held), record=self._latest_record(request))

    def lose_all(self, *new_nodes, place=None):
        """Begin a recovery on new nodes, by default x and y, and let the cluster come to rest."""
        self.pass_time(60)
        view = self.store
        new = Recovery(source="/place", taken_at=self.now, began_at=self.now)
        self.ok(*beginning.begin(view, new, place or view.cluster_backups))
        self.ok(*[commands.DeleteNode(id=node.id, expect=node.version) for node in view.nodes()])
        self.disks, self.calls = {}, []
        self.join(*(new_nodes or (a_node("x"), a_node("y"))))

    def join(self, *nodes):
        self.nodes(*nodes)
        self.disks |= {node.id: Disk() for node in nodes}
        self.go_on()

    def load(self):
        """Do as ``setup --restore`` does when its machines have joined."""
        for command in list(beginning.inherit_labels(self.store)):
            self.ok(command)
        self.note(request_id=self.new_id(), has_tried_images=True, gaps={})
        self.go_on()

    def recover(self, *new_nodes):
        self.lose_all(*new_nodes)
        self.load()

    def note(self, **fields):
        self.ok(commands.PutRecovery(recovery=replace(self.store.recovery, **fields)))

    def go_on(self):
        """Run the leader's part of the recovery, and the rest of the cluster, until both rest."""
        view = self.store
        for _ in range(50):
            before = view.index
            starts = [
                commands.SetStopped(id=s.id, is_stopped=False) for s in progress.startable(view)
            ]
            if view.recovery.request_id and (
                due := starts or volumes.decide(view, self.lists(), self.listings())
            ):
                self.ok(*due)
            self.rest()
            if view.index == before:
                return
        raise AssertionError("the recovery never comes to rest")

    def lists(self):
        places = volumes.needed_lists(self.store, volumes.lost_groups(self.store))
        return {volumes.access_of(place): self._list(place.repository) for place in places}

    def _list(self, repository):
        if repository in self.unreadable:
            return "it is unreachable"
        listed = []
        for number, (place, at) in enumerate(self.saved, start=1):
            backup = rpc.ListedBackup(str(number), at, tuple(self.backups[number - 1]))
            if place == repository:
                listed.append(replace(backup, is_of_new_volume=backup.id in self.marked))
        return listed

    def data(self, name="data"):
        """The contents of a volume on each node that has one of this name."""
        return {node: d.volumes[name] for node, d in self.disks.items() if name in d.volumes}

    def runs(self):
        return {task.service_id for task in self.store.tasks() if task.is_active and task.is_up}

    def chores(self):
        found = progress.chores(self.store, self.store.recovery)
        return [f"{chore.text} | {chore.advice}" for chore in found]

    def is_busy(self):
        return progress.is_busy(self.store, self.store.recovery)
