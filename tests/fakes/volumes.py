"""A cluster with model disks, on which operations on volumes run one small step at a time.

The content of a volume is the tuple of its writes.
"""

from collections import defaultdict
from itertools import count

from msgspec.structs import replace
from swarmlet.control.volumes import operations, planner
from swarmlet.errors import FailedPrecondition
from swarmlet.model import volume_requests as rpc
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Mount
from swarmlet.model.volumes import task_volumes

from tests.fakes.world import World, a_node, a_service


def with_volumes(ident, *sources, replicas=1, **settings):
    """A service that mounts volumes; ``volumes_copies="2"`` is ``swarmlet.volumes.copies``."""
    labels = {f"swarmlet.{key.replace('_', '.')}": value for key, value in settings.items()}
    service = a_service(ident, replicas=replicas, labels=labels)
    template = service.spec.task_template
    mounts = tuple(Mount(type="volume", source=s, target=f"/{i}") for i, s in enumerate(sources))
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, task_template=template))


class Disk:
    def __init__(self):
        self.volumes = {}
        self.snapshots = {}  # by name and attempt; None once it is installed
        self.aside = []
        self.attempts = defaultdict(int)
        self.moved = {}
        self.running = {}  # the volumes of each task that has a process

    def require_unused(self, names):
        if any(set(names) & set(mounted) for mounted in self.running.values()):
            raise FailedPrecondition("in use")

    def prune(self, names, keep):
        kept = [key for key in self.snapshots if key[0] not in names or key[1] in keep]
        self.snapshots = {key: self.snapshots[key] for key in kept}


class VolumeWorld(World):
    def __init__(self):
        super().__init__()
        self.disks = {name: Disk() for name in ("n1", "n2", "n3")}
        self.nodes(*map(a_node, self.disks))
        self.old_nodes = set()
        self.backups = []
        self.writes = set()
        self.claims = {}  # of the present leader
        self.calls = []  # also those of former leaders
        self._numbers = count()

    def group(self, name="data"):
        return self.store.volumes.get(name)

    def availability(self, node_id, availability):
        node = self.store.node(node_id)
        self.nodes(replace(node, spec=replace(node.spec, availability=availability)))

    def obey(self):
        for node_id in sorted(self.disks.keys() - self.store.down_nodes()):
            self.run_agent(node_id)

    def run_agent(self, node_id):
        disk = self.disks[node_id]
        disk.running = {i: v for i, v in disk.running.items() if self.store.task(i)}
        for task in list(self.store.tasks_on_node(node_id)):
            goal = self.goal(task)
            disk.running.pop(task.id, None)
            if goal is TaskState.RUNNING:
                disk.running[task.id] = task_volumes(task)
                disk.volumes = dict.fromkeys(task_volumes(task), ()) | disk.volumes
            if TaskState.ASSIGNED <= task.status.state < goal:
                self.report(task.id, goal)

    def write(self):
        """Each node's tasks write one number to all their volumes, also on a node that is down."""
        for disk in self.disks.values():
            if names := {name for mounted in disk.running.values() for name in mounted}:
                self.writes.add(number := next(self._numbers))
                disk.volumes |= {name: (*disk.volumes[name], number) for name in names}

    def plan(self):
        view = self.store
        for name in sorted({name for task in view.tasks() for name in task_volumes(task)}):
            if planner.needs_group(view, name):
                self.ok(operations.write(self.locate(name)))
        for ident in [group.id for group in view.volumes.ordered()]:
            group = self.group(ident)
            node = view.node(group.primary)
            lost_for = max(self.now - node.status.since, 0) if node else 0
            given = planner.PlannerInput(
                self.now, lost_for, lambda n: n not in self.old_nodes, self.new_id
            )
            plan = planner.plan(view, group, given)
            if plan.commands:
                self.ok(*plan.commands)
            elif plan.runnable and self.claims.get(group.id) != group.operation:
                claimed = operations.claim(view, group, self.now)
                self.ok(operations.write(claimed))
                self.claims[group.id] = claimed.operation
                self.calls.append((claimed, self._call(operations.requests(view, claimed, {}))))

    def locate(self, name):
        listings = {
            node_id: [rpc.NodeVolume(name=name) for name in disk.volumes]
            for node_id, disk in self.disks.items()
            if node_id not in self.store.down_nodes()
        }
        return planner.locate(self.store, name, listings)

    def advance(self, call):
        """One step of a call."""
        try:
            next(call[1])
        except StopIteration as stop:
            self.calls.remove(call)
            self.answer(call, operations.succeed, stop.value or rpc.VolumeReply())
        except FailedPrecondition as exc:
            self.calls.remove(call)
            self.answer(call, operations.fail, exc.message)

    def answer(self, call, record, reply):
        group = self.group(call[0].id)
        if group and group.operation == call[0].operation == self.claims.get(group.id):
            self.ok(record(self.store, group, reply, self.now))

    def rest(self):
        for _ in range(200):
            before = self.store.index
            self.run()
            self.plan()
            while self.calls:
                self.advance(self.calls[0])
            if self.store.index == before:
                return
        raise AssertionError(f"no rest: {self.store.volumes.ordered()}")

    def _call(self, requests):
        reply = None
        for node_id, request in requests:
            disk = yield from self._reach(node_id, request)
            match request:
                case rpc.ReceiveVolumes():
                    disk.prune(request.names, request.keep)
                case rpc.SendVolumes(final=True):
                    yield from self._send(disk, request)
                case rpc.InstallVolumes():
                    yield from self._install(node_id, request)
                case rpc.CleanVolumes():
                    self._clean(disk, request)
                case rpc.BackUpVolumes():
                    self.backups.append({name: disk.volumes[name] for name in request.names})
                case rpc.FetchVolumes():
                    disk.snapshots |= {(n, request.attempt): c for n, c in self.backups[-1].items()}
                    reply = rpc.VolumeReply(names=tuple(self.backups[-1]))
        yield
        return reply

    def _reach(self, node_id, request):
        yield
        disk = self.disks[node_id]
        if any(disk.attempts[name] > request.attempt for name in request.names):
            raise FailedPrecondition("superseded")
        disk.attempts.update(dict.fromkeys(request.names, request.attempt))
        return disk

    def _send(self, disk, request):
        for name, content in [(name, disk.volumes[name]) for name in request.names]:
            target = yield from self._reach(request.target, request)
            target.snapshots[name, request.attempt] = disk.moved[name, request.attempt] = content

    def _install(self, node_id, request):
        self.disks[node_id].require_unused(request.names)
        for name in request.names:
            disk = yield from self._reach(node_id, request)
            if (content := disk.snapshots[name, request.snapshot]) is not None:
                disk.aside += filter(None, [disk.volumes.pop(name, ())])
                yield from self._reach(node_id, request)
                disk.volumes[name], disk.snapshots[name, request.snapshot] = content, None
            disk.prune([name], [request.snapshot])

    def _clean(self, disk, request):
        disk.require_unused(request.volumes)
        for name in request.volumes:
            content = disk.volumes.pop(name, ())
            if content and content != disk.moved.get((name, request.moved_as)):
                disk.aside.append(content)
        disk.prune(request.names, request.keep)
