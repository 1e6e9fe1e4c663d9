"""A cluster with model disks, on which operations on volumes run one small step at a time.

The content of a volume is the tuple of its writes.
"""

from collections import defaultdict
from collections.abc import Generator
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace
from swarmlet.control.volumes import (
    checks,
    default_policy,
    grouping,
    left_data,
    node_requests,
    operations,
    planner,
)
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import VolumeOutdated
from swarmlet.model.objects import TaskState
from swarmlet.model.specs import Mount
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.records import BackupRecord, VolumeOperation, task_volumes
from swarmlet.state import formats
from swarmlet.state.commands import FORMAT

from tests.fakes.world import World, a_node, a_service


def with_volumes(ident, *sources, replicas=1, **settings):
    """A service that mounts volumes; ``volumes_copies="2"`` is ``swarmlet.volumes.copies``."""
    labels = {f"swarmlet.{key.replace('_', '.')}": value for key, value in settings.items()}
    service = a_service(ident, replicas=replicas, labels=labels)
    template = service.spec.task_template
    mounts = tuple(Mount(type="volume", source=s, target=f"/{i}") for i, s in enumerate(sources))
    template = replace(template, container_spec=replace(template.container, mounts=mounts))
    return replace(service, spec=replace(service.spec, task_template=template))


class Call(NamedTuple):
    op: VolumeOperation
    steps: Generator


class Disk:
    def __init__(self):
        self.volumes = {}
        self.snapshots = {}  # by name and attempt; None once it is installed
        self.aside = []
        self.attempts = defaultdict(int)
        self.stamps = {}
        self.moved = {}
        self.running = {}  # the volumes of each task that has a process

    def require_unused(self, names):
        if any(set(names) & set(mounted) for mounted in self.running.values()):
            raise FailedPrecondition("in use")

    def stamp(self, request):
        for name in request.names:
            self.stamps[name] = max(self.stamps.get(name, 0), request.attempt)
        return rpc.VolumeReply(stamp=min(self.stamps[name] for name in request.names))

    def listed(self):
        return [rpc.NodeVolume(name=name, stamp=self.stamps.get(name, 0)) for name in self.volumes]

    def prune(self, names, keep):
        kept = [key for key in self.snapshots if key[0] not in names or key[1] in keep]
        self.snapshots = {key: self.snapshots[key] for key in kept}


class VolumeWorld(World):
    def __init__(self):
        super().__init__()
        self.disks = {name: Disk() for name in ("n1", "n2", "n3")}
        self.nodes(*map(a_node, self.disks))
        self.old_nodes = set()
        self.hanging = set()  # kinds or phases of operations that nodes never answer
        self.failing = set()  # those that they refuse
        self.backups = []
        self.writes = set()
        self.claims = []  # of the present leader
        self.calls = []  # also those of former leaders
        self._numbers = count()
        #: What nodes find wrong with a repository, and the backups and checks that they were asked.
        self.damage = None
        self.backup_requests = []
        self.orders = []
        #: The requests for trial replays, and what nodes answer to them.
        self.trials = []
        self.trial_reply = rpc.VolumeReply()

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
            if grouping.needs_group(view, name):
                group = default_policy.adopt(view, self.locate(name))
                others = left_data.note_others(view, name, group.primary, self.listings())
                self.ok(operations.write(group), *filter(None, [others]))
        for ident in [group.id for group in view.volumes.ordered()]:
            if (group := self.group(ident)) is None or group.id != ident:
                continue
            node = view.node(group.primary)
            lost_for = max(self.now - node.status.since, 0) if node else 0
            planner_input = planner.PlannerInput(self.now, lost_for, self.format_of, self.new_id)
            plan = planner.plan(view, group, planner_input)
            if plan.commands:
                self.ok(*plan.commands)
            elif grouping.must_ask_primary(view, group):
                listed = self.disks[group.primary].listed()
                self.ok(operations.write(grouping.with_listing(view, group, listed)))
            elif waiting := [op for op in plan.runnable if op not in self.claims]:
                op = operations.claim(view, waiting[0], self.now)
                self.ok(operations.write(group := operations.with_operation(group, op)))
                self.claims.append(op)
                self.calls.append(
                    Call(op, self._call(op, node_requests.requests(view, group, op, {})))
                )

    def format_of(self, node_id):
        return formats.FIRST if node_id in self.old_nodes else FORMAT

    def listings(self):
        return {
            node_id: disk.listed()
            for node_id, disk in self.disks.items()
            if node_id not in self.store.down_nodes()
        }

    def locate(self, name):
        return grouping.locate(self.store, name, self.listings())

    def advance(self, call):
        """Run one step of a volume operation."""
        try:
            next(call.steps)
        except StopIteration as stop:
            self.calls.remove(call)
            self.answer(call, stop.value or rpc.VolumeReply())
        except FailedPrecondition as exc:
            self.calls.remove(call)
            outdated = isinstance(exc, VolumeOutdated)
            self.answer(call, rpc.VolumeReply(error=exc.message, outdated=outdated))

    def answer(self, call, reply):
        group = next((g for g in self.store.volumes.ordered() if call.op in g.operations), None)
        if group and call.op in self.claims:
            command = operations.conclude(self.store, group, call.op, reply, self.now)
            learnt = checks.conclude(self.store, command.groups[0], call.op, reply, self.now)
            self.ok(command, *learnt)

    def rest(self):
        for _ in range(200):
            before = self.store.index
            self.run()
            self.plan()
            while call := next(
                (c for c in self.calls if not {c.op.kind, c.op.phase} & self.hanging), None
            ):
                self.advance(call)
            if self.store.index == before:
                return
        raise AssertionError(f"no rest: {self.store.volumes.ordered()}")

    def _call(self, op, requests):
        if {op.kind, op.phase} & self.failing:
            raise FailedPrecondition("refused")
        reply = None
        for node_id, request in requests:
            disk = yield from self._reach(node_id, request)
            match request:
                case rpc.ReceiveVolumes():
                    fetched = disk.attempts[request.names[0], True]
                    disk.prune(request.names, (*request.keep, fetched))
                case rpc.InstallVolumes():
                    yield from self._install(node_id, request)
                    reply = disk.stamp(request)
                case rpc.CleanVolumes():
                    self._clean(disk, request)
                case rpc.TryCopy() | rpc.FetchVolumes(is_trial=True):
                    self.trials.append(request)
                    reply = self.trial_reply
                case rpc.FetchVolumes():
                    reply = self._fetch(disk, request)
                case rpc.CheckRepository():
                    self.orders.append(request.order)
                    reply = rpc.VolumeReply(damage=self.damage)
                case rpc.TryVolumes():
                    reply = rpc.VolumeReply(message="it passed")
                case _:
                    reply = yield from self._on_primary(disk, request)
        yield
        return reply

    def _on_primary(self, disk, request):
        for name in request.names:
            if name not in disk.volumes or disk.stamps.get(name, 0) < request.stamp:
                raise (VolumeOutdated if request.stamp else FailedPrecondition)(f"no {name}")
        reply = disk.stamp(request)
        if isinstance(request, rpc.BackUpVolumes):
            self.backups.append({name: disk.volumes[name] for name in request.names})
            self.backup_requests.append(request)
            record = replace(self._latest_record(request), repository_id=request.repository_id)
            return replace(reply, record=record, damage=self.damage)
        if isinstance(request, rpc.SendVolumes) and request.final:
            yield from self._send(disk, request)
        return reply

    def _latest_record(self, request):
        ident = request.backup.backup_id or str(len(self.backups))
        return BackupRecord(repository=request.backup.repository, backup_id=ident)

    def _fetch(self, disk, request):
        held = {name: c for name, c in self.backups[-1].items() if name in request.names}
        disk.snapshots |= {(name, request.attempt): content for name, content in held.items()}
        return rpc.VolumeReply(names=tuple(held), record=self._latest_record(request))

    def _reach(self, node_id, request):
        yield
        disk, fences = self.disks[node_id], [(n, request.is_background) for n in request.names]
        if any(disk.attempts[fence] > request.attempt for fence in fences):
            raise FailedPrecondition("superseded")
        disk.attempts.update(dict.fromkeys(fences, request.attempt))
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
            disk.stamps.pop(name, None)
            if content and content != disk.moved.get((name, request.moved_as)):
                disk.aside.append(content)
        later = [number for _, number in disk.snapshots if number > request.attempt]
        disk.prune(request.names, (*request.keep, *later))
