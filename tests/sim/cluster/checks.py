"""The promises that are checked at every step; docs/design/simulation.md numbers them.

The checks keep their own record of every state that any manager had, as a tree. They rely on none
of the product's terms, epochs or positions.
"""

import math
from collections import Counter
from typing import NamedTuple
from weakref import WeakKeyDictionary

import trio
from swarmlet.agent.session import AgentSession
from swarmlet.consensus.core.messages import PreVoteReply, VoteGranted
from swarmlet.consensus.core.raft import RaftCore
from swarmlet.manager.replica import Replica
from swarmlet.model.https.routes import declared_routes
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import TaskState
from swarmlet.rpc.core.messages import Assignments, SessionSettings
from swarmlet.security import ca
from swarmlet.security.dates import TOLERANCE

from tests.sim.cluster.disk import Image
from tests.sim.cluster.engine import LISTENS_AFTER, cannot_start, listens, service_of, volumes_of
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.newcomer import SHARERS

#: The numbers of the promises in docs/design/simulation.md.
PROMISES = range(1, 35)

#: Seconds after which a leader must have noticed that a voter has died.
NOTICED_WITHIN = 2.0

#: Seconds within which a node with a healthy disk stores the leader state that it followed.
REMEMBERED_WITHIN = 0.5


class BrokenPromise(Exception):
    def __init__(self, promise: int, text: str) -> None:
        super().__init__(f"promise {promise}: {text}")
        self.promise = promise


def is_confined(machine, container: dict) -> bool:
    """Whether a node's kernel has a container's policy, or lacks its address and so drops all."""
    tables = machine.membership.agent.forwarder.tables
    task = next((t for t in tables.tasks.values() if container["Name"] == f"/{t.name}"), None)
    if task is None:
        return "Dns" in container["HostConfig"]
    return task.service_id in tables.services and bool(tables.services[task.service_id].policy)


def is_broken(image: str) -> bool:
    return image.startswith(("crashes", "missing", "deaf"))


def broken_slots(tasks) -> set:
    """The slots with a broken version that can start, and so may have replaced a good one."""
    broken = (task for task in tasks if is_broken(task.spec.container.image))
    return {task.slot_key for task in broken if not cannot_start(task.spec)}


class History:
    """One state of the cluster, identified by the state before it and the command applied."""

    __slots__ = ("children", "depth", "parent")

    def __init__(self, parent: "History | None" = None) -> None:
        self.parent, self.depth = parent, parent.depth + 1 if parent else 0
        self.children: dict[tuple[int, bytes], History] = {}

    def after(self, index: int, command: bytes) -> "History":
        return self.children.setdefault((index, command), History(self))

    def continues(self, earlier: "History") -> bool:
        state = self
        while state.depth > earlier.depth:
            state = state.parent
        return state is earlier


class Obeyed(NamedTuple):
    history: History
    at: float


class Checks:
    def __init__(self, world) -> None:
        self.world = world
        #: The promises that this run is held to.
        self.promises = set(PROMISES)
        self.failure: BrokenPromise | None = None
        self.histories: WeakKeyDictionary[Replica, History] = WeakKeyDictionary()
        #: The latest state of the one true cluster.
        self.truth = self._empty = History()
        #: Machines whose state may differ from the true one. Users avoid them.
        self.doubted: set = set()
        #: The leader states that each machine has followed, the latest last.
        self.obeyed: dict[object, list[Obeyed]] = {}
        #: Machines whose operator is deleting their state.
        self.wiping: set = set()
        self.unlock_keys: dict[str, None] = {}
        self.finished_jobs: set[str] = set()
        self.last_states: dict[object, History] = {}
        self._chosen: set = set()
        self._snapshots: dict[bytes, History] = {}
        self._ended_at: dict[str, float] = {}
        #: The services and images that were deployed before any version had listened. Such a
        #: version serves at once, and may be remembered as one that does not listen.
        self._pioneers: set[tuple[str, str]] = set()
        self._starts = Counter()
        #: The containers that an agent has stopped.
        self._stopped: set[str] = set()
        #: The node of each ``db`` container that the managers saw run; "" once it may stop.
        self._db_nodes: dict[str, str] = {}
        #: By service: the slots that had a broken version when its update paused.
        self.broken_at_pause: dict[str, set] = {}
        self._judged_pauses: set[str] = set()

    def fail(self, promise: int, text: str) -> None:
        assert promise in PROMISES, "a promise that is not listed would never fail a run"
        if self.failure is None and promise in self.promises:
            self.failure = BrokenPromise(promise, text)
            self.world.note(None, "BROKEN", text=text.splitlines()[0])
            self.world.stop()

    def require(self, condition: object, promise: int, text: str) -> None:
        if not condition:
            self.fail(promise, text)

    def replacements(self) -> list[tuple[object, str, object]]:
        """Return patches that observe applied entries, assignments, votes and voter changes."""
        apply, load, snapshot = Replica.apply, Replica.load, Replica.snapshot
        handle = AgentSession._handle_message
        change_members, emit = RaftCore.change_members, RaftCore._emit

        def on_apply(replica, index, command):
            answer = apply(replica, index, command)
            self._advance(replica, self.histories.get(replica, self._empty).after(index, command))
            return answer

        def on_load(replica, state):
            load(replica, state)
            self._advance(replica, self._snapshots.setdefault(state, History()))

        def on_snapshot(replica):
            encode, history = snapshot(replica), self.histories.get(replica, self._empty)

            def record():
                self._snapshots[state := encode()] = history
                return state

            return record

        def on_message(session, message, channel, nursery):
            if isinstance(message, Assignments | SessionSettings):
                self._on_obey(channel.stream)
            handle(session, message, channel, nursery)

        def on_change(core, members):
            self._on_voters_change(set(core.configuration.members), members)
            return change_members(core, members)

        def on_emit(core, peer, message):
            is_vote = isinstance(message, VoteGranted | PreVoteReply)
            if is_vote and getattr(message, "granted", True) and not core.configuration.members:
                self.fail(2, f"{PROCESS.get().machine} gives a vote without a configuration")
            emit(core, peer, message)

        return [
            (RaftCore, "_emit", on_emit),
            (Replica, "apply", on_apply),
            (Replica, "load", on_load),
            (Replica, "snapshot", on_snapshot),
            (AgentSession, "_handle_message", on_message),
            (RaftCore, "change_members", on_change),
        ]

    # 1 and 2: there is one history, and no node follows a leader that lacks a part of it.

    def choose(self, machines: set, *, forgive: bool) -> None:
        """Make these machines' state the true one from now on, even if it lacks writes."""
        self._chosen = set(machines)
        self._db_nodes.clear()
        self.doubted = set(self.world.machines.values()) - machines
        if forgive:
            self.obeyed.clear()

    def _advance(self, replica: Replica, history: History) -> None:
        process = PROCESS.get()
        self.histories[replica] = self.last_states[process.machine] = history
        self._note_contents(replica.view)
        machine = process.machine
        if not process.is_alive or replica.view.cluster is None:
            return
        if machine in self._chosen and self._is_leading(machine):
            self.truth, self._chosen = history, set()
        elif machine in self._chosen:
            return
        elif machine in self.doubted:
            if (
                history is self.truth
                and not self._chosen
                and self._leaders_of(machine) - self.doubted
            ):
                self.doubted.discard(machine)
        elif history.continues(self.truth):
            if history is not self.truth:
                self.world.volumes.on_state(replica.view)
            self._check_routes(replica.view)
            if history is not self.truth:
                self._on_true_state(replica.view)
            self.truth = history
            self.doubted -= self._leaders_of(machine)  # it has won a true election
        elif not self._chosen:
            is_same = self.truth.continues(history)
            self.require(is_same, 2, f"{machine} commits to a second history of the cluster")

    def _on_true_state(self, view) -> None:
        world = self.world
        self._check_listening(view)
        self._note_original(view)
        self._check_addresses(view)
        self._check_pauses(view)
        automation = world.is_automated and world.automation
        for user in (world.defaults, automation, world.groups, world.members, world.publisher):
            if user:
                user.on_state(view)

    def _note_contents(self, view) -> None:
        if view.cluster is not None:
            self.unlock_keys[view.cluster.unlock_key] = None
        for group in view.volumes.ordered():
            self.world.counts["backup verified"] += bool(group.verified_at)

    def _is_leading(self, machine) -> bool:
        return bool(machine.manager and machine.manager.member.leadership.is_leader)

    def _leaders_of(self, machine) -> set:
        leader = machine.manager and machine.manager.member.leadership.leader
        return {other for other in self.world.machines.values() if other.node_id == leader}

    def _on_obey(self, stream) -> None:
        machine, history = stream.process.machine, stream.note
        if not stream.process.is_alive or history is None:
            return
        obeyed = self.obeyed.setdefault(machine, [])
        if obeyed and not history.continues(obeyed[-1].history):
            leader = stream.peer.process.machine
            self.fail(2, f"{machine} obeys {leader}, which lacks what {machine} has obeyed before")
        obeyed.append(Obeyed(history, trio.current_time() + 3 * machine.disk.latency))
        if machine.disk.is_full:
            obeyed[-1] = Obeyed(history, math.inf)
        if not machine.manager and not machine.membership.role_manager.halted:
            self.doubted.discard(machine)

    def on_daemon_end(self, machine) -> None:
        """Drop the followed states that a node had no time or disk space to store."""
        before = trio.current_time() - REMEMBERED_WITHIN
        self.obeyed[machine] = [o for o in self.obeyed.get(machine, ()) if o.at < before][-1:]
        self._ended_at[machine.name] = trio.current_time()

    # 20: a successor serves only once it listens.

    def _check_listening(self, view) -> None:
        late = (t for t in view.tasks() if t.spec.container.image.startswith((*LISTENS_AFTER,)))
        for task in late:
            version = task.service_id, task.spec.container.image
            if not any(ports for _, ports in view.listened.get(task.service_id, ())):
                self._pioneers.add(version)
            if not task.serves or version in self._pioneers:
                continue
            engines = (machine.engine for machine in self.world.machines.values())
            found = (engine.containers.get(task.container_id) for engine in engines)
            is_true = all(map(listens, filter(None, found)))
            self.require(is_true, 20, f"{task.name} serves before it listens")

    # 10: an update pauses only for a task that has failed.

    def _check_pauses(self, view) -> None:
        for service in view.services():
            status = service.update_status
            if status and status.state.paused and status.message not in self._judged_pauses:
                self._judged_pauses.add(status.message)
                tasks = view.tasks_of_service(service.id)
                self.broken_at_pause[service.id] = broken_slots(tasks)
                named = [task for task in tasks if task.id in status.message]
                may_be_early = named and named[0].late_at and self.world.counts["wrong clock"]
                has_cause = not named or may_be_early or self._has_failed(view, named[0])
                self.require(has_cause, 10, f"{service.spec.name} has not failed: {status.message}")

    def _has_failed(self, view, task) -> bool:
        """Whether a task or one of its group has a bad image or volume, or ended by itself."""
        if self.world.volumes.lacks_data(task):
            return True
        main = task.main_task or task.id
        running = {c["Name"] for m in self.world.machines.values() for c in m.engine.running()}
        for member in (t for t in view.tasks() if main in {t.id, t.main_task}):
            name = f"/{member.name}"
            ends = self._starts[name] - (name in running or name in self._stopped)
            if ends or is_broken(member.spec.container.image) or cannot_start(member.spec):
                return True
        return False

    # 16: no name and no address has two owners.

    def _check_addresses(self, view) -> None:
        owners = (*view.services(), *(t for t in view.tasks() if not t.status.state.ended))
        used = [(a.network_id, a.address) for o in owners for a in o.attachments if a.address]
        if len(set(used)) < len(used):
            self.fail(16, f"{Counter(used).most_common(1)[0][0]} has two owners")

    def _check_routes(self, view) -> None:
        names = Counter()
        for service in view.services() if view.routes else ():
            routes = view.routes.of(service.id)
            names.update(host + route.path for route in routes for host in route.names)
            is_exact = STACK_LABEL in service.spec.labels or routes == declared_routes(service.spec)
            self.require(is_exact, 16, f"the routes of {service.spec.name} are not its labels'")
        shared = [name for name, owners in names.items() if owners > 1]
        self.require(not shared, 16, f"{shared} belongs to two services")

    # 3: logs are not deleted, and certificates not damaged.

    def on_disk_commit(self, machine, before: Image, after: Image) -> None:
        if machine not in self.wiping and "unfinished" not in before:
            lost = _count_logs(after) < _count_logs(before)
            self.require(not lost, 3, f"{machine} has deleted its Raft log")
        old, new = before.get("identity/node.pem"), after.get("identity/node.pem")
        if old and new and old != new:
            (begin, end), (_, old_end) = _validity(new), _validity(old)
            clocks = [other.wall_clock() for other in self.world.machines.values()]
            # Two clocks that are behind by the same time look like the right time, and so does
            # the clock of a cluster's only machine.
            agreeing = sum(abs(clock - begin) < 3 * TOLERANCE for clock in clocks)
            is_agreed = agreeing >= min(2, len(clocks))
            is_damaged = end < self.world.true_time() < old_end and not is_agreed
            self.require(not is_damaged, 3, f"{machine} has put an expired certificate in place")

    # 4 and 7: containers.

    def on_container_start(self, machine, container: dict) -> None:
        name, others = container["Name"], machine.engine.running()
        self._starts[name] += 1
        for other in others:
            shares = other is not container and set(volumes_of(other)) & set(volumes_of(container))
            shares = shares and {service_of(other), service_of(container)} != set(SHARERS)
            self.require(not shares, 4, f"{name} and {other['Name']} write one volume on {machine}")
        if self.world.has_policies and service_of(container) in {"web", "api"}:
            self.require(
                is_confined(machine, container),
                17,
                f"{name} starts without its policy on {machine}",
            )
        if machine not in self.doubted:
            is_again = service_of(container) in self.finished_jobs and self._starts[name] > 1
            self.require(not is_again, 7, f"{name} runs again, though its job was complete")

    def _note_original(self, view) -> None:
        tasks = view.active_tasks(db.id) if (db := view.service_by_name("db")) else ()
        active = {f"/{task.name}": task for task in tasks}
        for name, task in active.items():
            if task.status.state >= TaskState.RUNNING:
                self._db_nodes.setdefault(name, task.node_id)
        for replacement in self._running_dbs()[1:]:
            if replacement["Name"] not in active:  # stopped, but its node may not know yet
                self._db_nodes[replacement["Name"]] = ""
        for name, node_id in self._db_nodes.items():
            if not (node := view.node(node_id)) or node.spec.availability == "drain":
                self._db_nodes[name] = ""

    def _running_dbs(self) -> list[dict]:
        """The running containers of ``db``, the oldest first."""
        containers = (c for m in self.world.machines.values() for c in m.engine.running("db"))
        return sorted(containers, key=lambda container: container["CreatedAt"])

    def on_container_stop(self, machine, container: dict) -> None:
        """Check that the original ``db``, which has the data, does not stop for a replacement."""
        self._stopped.add(container["Name"])
        if self._db_nodes.get(container["Name"]) != machine.last_node_id or machine in self.wiping:
            return  # no client was sent to it, or a user has given it up
        if machine.shutdown is not None:
            return  # it stops for its host
        others = self._running_dbs()
        if any(other["CreatedAt"] < container["CreatedAt"] for other in others):
            return  # it is a replacement itself, and gives way to the original
        for successor in others:
            age = trio.current_time() - successor["CreatedAt"]
            is_young = container["RunsSince"] + 2 < successor["CreatedAt"] and age < 240
            self.require(not is_young, 4, f"db on {machine} stops for a {age:.0f} s old one")

    # 6: changes of roles.

    def _on_voters_change(self, before: set[str], after: set[str]) -> None:
        now = trio.current_time()
        machines = {m.last_node_id: m for m in self.world.machines.values()}
        alive = {
            voter
            for voter in before | after
            if (m := machines.get(voter))
            and (m.membership or now - self._ended_at.get(m.name, now) < NOTICED_WITHIN)
        }
        if PROCESS.get().is_alive and 2 * len(alive & before) > len(before):
            has_quorum = 2 * len(alive & after) > len(after)
            names = sorted(str(machines.get(voter, "gone")) for voter in after)
            self.require(has_quorum, 6, f"most of the new voters {names} are dead")


def _count_logs(image: Image) -> int:
    names = [name for name in image if "raft/" in name]
    files = [name for name in names if image[name] is not None and name[-4:] != ".tmp"]
    folders = {name.rpartition("/")[0] for name in files}
    return sum(folder == "raft" or folder.endswith("/raft") for folder in folders)


def _validity(pem: bytes) -> tuple[int, int]:
    return ca.validity(pem[pem.index(b"-----BEGIN CERTIFICATE") :].decode())
