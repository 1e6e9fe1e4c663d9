"""A test world that checks the store's invariants after each log entry."""

from msgspec.structs import replace
from swarmlet.model.objects import NodeState, Task, TaskState, TaskStatus
from swarmlet.model.sidecars import main_name
from swarmlet.model.volumes.records import task_volumes
from swarmlet.state import fsm, snapshot
from swarmlet.state.commands import (
    FORMAT,
    ChangeTasks,
    CreateTasks,
    NewTask,
    PutService,
    TaskChange,
    decode,
    encode,
)
from swarmlet.state.store import Store, ingress_ports

from tests.fakes.world import World, address_owners


class CheckedWorld(World):
    """Entries have the format ``level``. ``change`` and ``notices`` are those of the last one."""

    def __init__(self, level=FORMAT):
        super().__init__()
        self.store, self.level = Store(), level
        self._ever = {}  # lookups must not find what has existed and is gone

    def do(self, *commands):
        store, data = self.store, snapshot.snapshot_store(self.store)()
        other, before = snapshot.restore_store(data), _objects(store)
        batch = decode(encode(commands, self.now, self.level))
        outcomes = fsm.apply(store, batch, store.index + 1)
        self.change = store.take_change()
        self.notices = [(n.service.id, n.message, n.warning) for n in store.take_notices()]
        assert fsm.apply(other, batch, store.index) == outcomes, "after a snapshot"
        assert snapshot.digest(other)() == snapshot.digest(store)(), "after a snapshot"
        after = _objects(store)
        self._ever |= after
        self._check_writes(before, after)
        _check_lookups(store, self._ever)
        self.now += 1
        return outcomes

    def _check_writes(self, before, after):
        """A written object has the entry's index and time, reaches the loops, and has an event."""
        events = {(old or new).id for old, new in self.store.take_written()}
        for table, ident in before.keys() | after.keys():
            old, new = before.get((table, ident)), after.get((table, ident))
            if old == new:
                continue
            if new is not None:
                created_at = old.created_at if old else self.now
                written = self.store.index, created_at, self.now
                assert (new.version, new.created_at, new.updated_at) == written
            assert table in {"secrets", "configs"} or ident in getattr(self.change, table)
            assert table in {"tasks", "containers"} or ident in events

    def refusal(self, command):
        """Commit a command that must be refused and change nothing; return the reason."""
        self.do()
        before = snapshot.restore_store(snapshot.snapshot_store(self.store)())
        (outcome,) = self.do(command)
        assert outcome is not None
        before.index = self.store.index
        assert snapshot.digest(before)() == snapshot.digest(self.store)()
        return outcome.message

    def put(self, service, **fields):
        """The command that writes a service over its present version."""
        old = self.store.service(service.id)
        return PutService(service=service, expect=old.version if old else 0, **fields)

    def create(self, task_id, service_id="web", *, run=None, **fields):
        """Ask for a task; None if it is skipped."""
        version, new = self.found(service_id).spec_version, NewTask(id=task_id, **fields)
        self.ok(CreateTasks(service_id=service_id, spec_version=version, tasks=(new,), run=run))
        return self.store.task(task_id)

    def change_task(self, task_id, **fields):
        self.ok(ChangeTasks(changes=(TaskChange(id=task_id, **fields),)))
        return self.task(task_id)

    def place(self, task_id, node_id, **fields):
        status = TaskStatus(state=TaskState.ASSIGNED, at=self.now)
        return self.change_task(task_id, node_id=node_id, status=status, **fields)

    def start(self, task_id, node_id, service_id="web", /, **fields):
        """Create a task, place it, and report it as running."""
        self.create(task_id, service_id, **fields)
        self.place(task_id, node_id)
        self.report(task_id, TaskState.RUNNING)
        return self.task(task_id)


def with_spec(stored, **fields):
    return replace(stored, spec=replace(stored.spec, **fields))


def _objects(store):
    tables = dict(zip(("nodes", "services", "tasks", "networks"), store.core_tables(), strict=True))
    tables["containers"] = store.attached_containers()
    tables |= {"secrets": store.secrets.all(), "configs": store.configs.all()}
    return {(name, stored.id): stored for name, table in tables.items() for stored in table}


def _by_id(objects):
    return {stored.id: stored for stored in objects}


def _check_lookups(store, ever):
    """Each index holds what a search of the whole table finds."""
    nodes, services = list(store.nodes()), list(store.services())
    assert store.down_nodes() == {n.id for n in nodes if n.status.state is NodeState.DOWN}
    assert store.manager_addrs() == {n.id: n.manager_addr for n in nodes if n.manager_addr}
    assert _by_id(store.global_services()) == _by_id(s for s in services if s.spec.is_global)
    assert not store.sidecars_naming("")
    for (table, ident), stored in ever.items():
        if table == "services":
            named = (s for s in services if main_name(s.spec) == stored.spec.name)
            assert _by_id(store.sidecars_naming(stored.spec.name)) == _by_id(named)
            for port in ingress_ports(stored.ports):
                owners = (s for s in services if port in ingress_ports(s.ports))
                assert store.publisher(port) == next(owners, None)
            _check_service_tasks(store, ident)
        elif table == "networks":
            users = (s for s in services if ident in {a.network_id for a in s.attachments})
            assert _by_id(store.services_in(ident)) == _by_id(users)
    living = [task for task in store.tasks() if not task.status.state.ended]
    owners = [*services, *living, *store.attached_containers()]
    for network in store.networks():
        held = ((a, owner.id) for owner in owners for a in owner.attachments if a.address)
        addresses = {a.address: owner for a, owner in held if a.network_id == network.id}
        assert address_owners(store, network.id) == addresses
    _check_task_lookups(store, [task for task in ever.values() if isinstance(task, Task)])


def _check_service_tasks(store, service_id):
    tasks = [task for task in store.tasks() if task.service_id == service_id]
    living = [task for task in tasks if not task.status.state.ended]
    assert _by_id(store.tasks_of_service(service_id)) == _by_id(tasks)
    assert _by_id(store.active_tasks(service_id)) == _by_id(t for t in living if t.is_active)
    assert _by_id(store.stopping_tasks(service_id)) == _by_id(t for t in living if not t.is_active)
    evicted = _by_id(task for task in tasks if task.eviction and task.eviction.is_open)
    assert store.open_evictions().get(service_id) == (evicted or None)
    slots = [task.slot_key for task in living]
    steady = {
        task.slot_key: task
        for task in living
        if task.is_active and task.is_up and not (task.status.err or task.status.unready)
        if slots.count(task.slot_key) == 1 and not task.missing_members
    }
    assert store.steady_slots(service_id) == steady
    assert set(store.unsteady_slots(service_id)) == {t.slot_key for t in tasks} - steady.keys()


def _check_task_lookups(store, ever):
    tasks = list(store.tasks())
    waiting = (t for t in tasks if t.is_active and t.status.state <= TaskState.PENDING)
    assert _by_id(store.unassigned()) == _by_id(waiting)
    assert not store.tasks_on_node("")
    assert not store.sidecar_tasks("")
    assert store.task_by_container("") is None
    for task in ever:
        on_node = (t for t in tasks if t.node_id and t.node_id == task.node_id)
        assert _by_id(store.tasks_on_node(task.node_id)) == _by_id(on_node)
        in_slot = (t for t in tasks if t.slot_key == task.slot_key)
        assert _by_id(store.tasks_in_slot(task.slot_key)) == _by_id(in_slot)
        beside = (t for t in tasks if t.main_task == task.id)
        assert _by_id(store.sidecar_tasks(task.id)) == _by_id(beside)
        for name in task_volumes(task):
            assert set(store.volumes.task_ids(name)) == {
                t.id for t in tasks if name in task_volumes(t)
            }
