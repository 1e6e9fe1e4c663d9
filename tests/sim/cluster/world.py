"""One run: a seed picks a cluster, a few things that users do, and a few faults."""

import hashlib
import random
import tempfile
import traceback
from collections import Counter
from pathlib import Path

import trio
import trio._core._run
from swarmlet.consensus.interface import RaftSettings
from swarmlet.runtime.clock import SECOND, Instant

from tests.sim.cluster.admin import Admin
from tests.sim.cluster.archivist import Archivist
from tests.sim.cluster.automation import Automation
from tests.sim.cluster.checks import Checks
from tests.sim.cluster.clock import VirtualClock
from tests.sim.cluster.defaults import DefaultChecks
from tests.sim.cluster.edges import simulated_edges
from tests.sim.cluster.faults import Faults
from tests.sim.cluster.groups import GroupUser
from tests.sim.cluster.keeper import VolumeKeeper
from tests.sim.cluster.machine import Answer, Machine
from tests.sim.cluster.network import Network
from tests.sim.cluster.newcomer import Newcomer
from tests.sim.cluster.operator import Operator
from tests.sim.cluster.outcome import check_outcome
from tests.sim.cluster.owner import Owner
from tests.sim.cluster.pipeline import Pipeline
from tests.sim.cluster.publisher import Publisher
from tests.sim.cluster.registry import Registry
from tests.sim.cluster.replacing import replaced
from tests.sim.cluster.team import Team
from tests.sim.cluster.users import Deployer, Writers, service_spec
from tests.sim.cluster.volumes import Volumes
from tests.sim.cluster.voters import VoterUser

#: The true time at which each run begins: 2030-01-01.
BEGINNING = 1_893_456_000 * SECOND

#: A seed picks some groups of actions and some groups of faults.
ACTIONS = (
    ("toggle_role", "change_several_roles"),
    ("toggle_role", "demote_and_promote", "shrink_and_grow"),
    ("lead", "drain"),
    ("remove",),
    ("rotate_ca", "rotate_tokens"),
    ("change_lock",),
)
FAULTS = (
    ("crash", "restart", "reboot", "nightly_reboots"),
    ("power_cut", "blackout"),
    ("long_absence",),
    ("isolation", "partition"),
    ("one_way_cut", "closed_port", "bad_network"),
    ("full_disk", "slow_disk"),
    ("rollback", "lost_writes"),
    ("rollback", "lost_disk"),
    ("clock_jump", "boot_with_wrong_clock"),
    ("boot_with_wrong_clock", "months_off"),
    ("flipped_bit",),
    ("older_release",),
    ("stall",),
)
TRAPS = ("crash", "power_cut", "full_disk", "isolation")

#: Or a seed has a theme of actions, faults and traps, with three or more nodes and a quicker pace.
#: The second to last theme has a volume, and the last has automated services.
THEMES = (
    (("shrink_and_grow", "demote_and_promote"), ("long_absence",), TRAPS[3:]),
    (("toggle_role", "change_several_roles"), ("power_cut", "older_release"), TRAPS[:3]),
    ((), ("flipped_bit",), TRAPS[:3]),
    (("toggle_role",), ("rollback", "rollback", "lost_writes"), ()),
    (("rotate_ca",), ("clock_jump", "boot_with_wrong_clock", "isolation_under_a_slow_clock"), ()),
    (("rotate_ca", "change_lock", "toggle_role"), ("full_disk",), TRAPS[:3]),
    ((), ("absence_of_a_primary",) * 3, TRAPS),
    (("drain", "lead"), ("crash", "power_cut", "isolation", "long_absence"), TRAPS[:2]),
)

#: In each cycle of this many seeds, the first ones have the themes, in order.
CYCLE = 26

#: The seed of each cycle in which a pipeline deploys a stack.
WITH_PIPELINE = (8,)

#: The seed of each cycle in which three people work on one Compose project.
WITH_TEAM = (9,)

#: The seeds of each cycle in which routes get certificates from a CA.
WITH_CERTIFICATES = (10, 11)

#: The seeds of each cycle in which the deployer's services have network policies.
WITH_POLICIES = (12, 13)

#: The seeds of each cycle in which a user makes and changes a service with sidecars.
WITH_SIDECARS = (14, 15)

#: The seeds of each cycle in which members with a budget are updated, drained and rebalanced.
WITH_BUDGETS = (16, 17)

#: The seeds of each cycle with an observer outside: one with faults, and one without.
WITH_OBSERVER = (18, 19)

#: The seeds of each cycle with services without any setting, drains and stalls. In the first two,
#: stalls are the only fault.
WITH_STALLS_ALONE = (20, 21)
WITHOUT_SETTINGS = (*WITH_STALLS_ALONE, 22, 23)

#: The seeds of each cycle in which the cluster is backed up to a store that misbehaves.
WITH_BACKUPS = (24, 25)

#: What an administrator does in a run without faults.
PLANNED = ("toggle_role", "demote_and_promote", "lead", "rotate_ca", "rotate_tokens", "change_lock")

#: The theme with a volume has one of these further groups of actions and of faults.
WITH_VOLUMES = (
    ((), ("long_absence", "isolation", "crash")),
    ((), ("power_cut", "blackout")),
    ((), ("clock_jump", "boot_with_wrong_clock", "crash")),
    (("remove",), ("isolation", "crash")),
    ((), ("rollback", "rollback", "power_cut")),
    ((), ("lost_disk", "crash")),
)

#: States that stories and long runs of seeds must reach, or the checks would pass trivially.
RARE_STATES = (
    "manager-stopped",
    "log-set-aside",
    "manager-resyncing",
    "forcing-new-cluster",
    "demotion refused",
    "rollback of a machine",
    "rollback of all managers",
    "certificate-renewed",
    "certificate-not-saved",
    "clock-not-confirmed",
    "unlocked",
    "node-removed",
    "crash at a chosen step",
    "power_cut at a chosen step",
    "full_disk at a chosen step",
    "job completed",
    "volume move done",
    "volume backup done",
    "volume restore done",
    "volume failover",
    "last copy",
    "volume made anew",
    "volumes lost with a disk",
    "backup verified",
    "damage reported",
    "fell asleep",
    "woke",
    "grew while paused",
    "preemption",
    "rebalance",
    "step without clients",
    "run timed out",
    "stack rolled back",
    "leader lost during an order",
    "group complete",
    "member stopped within its budget",
    "observer's patience ran out",
    "stall",
    "bad release",
    "stop for a successor",
)

#: Log events that are a defect, unless a full disk is ending the daemon.
DEFECTS = {"command-dropped", "apply-failed", "message-skipped"}


class World:
    def __init__(self, seed: int, root: Path, *, seconds: float, nodes: int = 0) -> None:
        self.seed, self.seconds = seed, seconds
        self.root = root
        rng = self.rng = random.Random(seed)
        self.clock = VirtualClock()
        self.story: list[str] = []
        #: Events by their names, and by service the containers that have done their work.
        self.counts, self.completions = Counter[str](), Counter[str]()
        #: Grows whenever the cluster continues from a state that lacks acknowledged writes.
        self.era = 0
        self.has_ended = False
        self.has_lost_state = False
        self.time_skipped = 0
        #: Managers that have left Raft by themselves, to join again.
        self.rejoining: set[str] = set()
        self.checks, self.volumes = Checks(self), Volumes(self)
        self.defaults = DefaultChecks(self)
        theme = THEMES[seed % CYCLE] if seed % CYCLE < len(THEMES) else None
        self.is_automated = theme is THEMES[-1]
        count = rng.choice((3, 3, 4) if theme else (1, 2, 3, 3, 4, 4, 5))
        self.newcomer = Newcomer(self) if seed % CYCLE in WITHOUT_SETTINGS else None
        self.machines = {
            f"n{n}": Machine(self, n, root / f"n{n}") for n in range(1, (nodes or count) + 1)
        }
        self.registry = Registry()
        self.network = Network(self.clock, rng, self.machines)
        self.raft_settings = RaftSettings(
            snapshot_entries=rng.choice((20, 100, 5000)), retain_entries=rng.choice((2, 500))
        )
        self.faults, self.admin, self.operator = Faults(self), Admin(self), Operator(self)
        self.writers, self.keeper = Writers(self), VolumeKeeper(self)
        self.automation = Automation(self)
        self.pipeline = Pipeline(self) if seed % CYCLE in WITH_PIPELINE else None
        self.team = Team(self) if seed % CYCLE in WITH_TEAM else None
        self.publisher = Publisher(self) if seed % CYCLE in WITH_CERTIFICATES else None
        self.has_policies = seed % CYCLE in WITH_POLICIES
        self.groups = GroupUser(self) if seed % CYCLE in WITH_SIDECARS else None
        self.members = VoterUser(self) if seed % CYCLE in WITH_BUDGETS else None
        self._has_volumes = rng.random() < 0.15
        self._actions, self._faults = self._pick(ACTIONS, 0, 2), self._pick(FAULTS, 1, 3)
        self._pace = rng.choice((0.5, 1.0, 1.0, 2.0))
        self._traps = rng.sample(TRAPS, rng.choice((0, 1, 2)))
        self._promotions = rng.choice((0, 1, 2, 2, 2, 4))
        if theme:
            self._actions, self._faults, self._traps = map(list, theme)
            self._has_volumes, self._pace = theme is THEMES[-2], 0.5
            self._promotions = rng.choice((0, 2, 2, 2))
        if theme is THEMES[-2]:
            actions, faults = rng.choice(WITH_VOLUMES)
            self._actions += (*actions, *["drain"] * (rng.random() < 0.3))
            self._faults += faults
        self.archivist = Archivist(self) if seed % CYCLE in WITH_BACKUPS else None
        if self.archivist:
            self._has_volumes = False
        if seed % CYCLE in WITH_STALLS_ALONE:
            self._actions, self._faults, self._traps = [], ["no_fault"], ["stall"]
        if self.team:  # whatever else happens, leaders die under the plans
            self._faults += ("crash", "power_cut")
        if self.newcomer:
            self._actions.append("drain")
            self._faults.append("stall")
        self.owner = Owner(self, is_calm=bool(seed % 2)) if seed % CYCLE in WITH_OBSERVER else None
        #: A :class:`.postgres.user.DatabaseUser`, in the runs and stories that have one.
        self.database = None
        self._awaited_logs: dict = {}

    def _pick(self, groups: tuple, least: int, most: int) -> list[str]:
        picked = self.rng.sample(groups, self.rng.randint(least, most))
        return [name for group in picked for name in group]

    # What all parts use.

    def true_time(self) -> Instant:
        return Instant(BEGINNING + self.time_skipped + round(self.clock.now * 1e6) * 1000)

    async def pause(self, mean: float) -> None:
        await trio.sleep(self.rng.expovariate(1 / (mean * self._pace)))

    def note(self, who: Machine | str | None, event: str, **fields: object) -> None:
        """Add a line to this run's log, and count the event."""
        self.counts[event] += 1
        details = " ".join(f"{key}={value}" for key, value in fields.items())
        self.story.append(f"{self.clock.now:8.3f} {who or '--'} {event} {details}")

    def on_log(self, machine: Machine, fields: dict) -> None:
        event = fields.pop("event")
        is_defect = event in DEFECTS and not machine.disk.is_full
        if "exc_info" in fields or is_defect:
            self.checks.fail(8, f"{machine} logs {event} {fields}\n{_traceback(fields)}")
        fields.pop("advice", None)
        self.note(machine, event, **fields)
        if event == "manager-resyncing":
            self.rejoining.add(machine.node_id)
        if event == "manager-stopped" and "has obeyed" in fields["reason"]:
            self.checks.obeyed.pop(
                machine, None
            )  # it has detected that it followed its own old state
        if action := self._awaited_logs.pop((machine, event), None):
            action(machine)
        machine.step()

    def on_next_log(self, machine: Machine, event: str, action) -> None:
        self._awaited_logs[machine, event] = action

    def _trusted_managers(self) -> list[Machine]:
        return [m for m in self.machines.values() if m.manager and m not in self.checks.doubted]

    def leader(self) -> Machine | None:
        leaders = [m for m in self._trusted_managers() if m.manager.leader]
        return max(leaders, key=lambda m: m.manager.member.leadership.term, default=None)

    def voters(self) -> set[str]:
        """The voters by the leader's log; none while nobody leads."""
        leader = self.leader()
        return set(leader.manager.members.roles.voters()) if leader else set()

    def is_settled(self, machines=()) -> bool:
        """Whether all nodes, or these, follow one leader, in the roles that they should have."""
        if not (leader := self.leader()) or self.checks.doubted:
            return False
        manager, voters = leader.manager, self.voters()
        return (
            not manager.replica.view.cluster.next_ca
            and all(
                machine.node_id in manager.leader.dispatcher.sessions
                and (machine.node_id in voters) == bool(machine.manager)
                and (not machine.manager or machine.process.history() is self.checks.truth)
                for machine in machines or self.machines.values()
            )
            and voters <= {machine.node_id for machine in self.machines.values()}
        )

    def pick_manager(self) -> Machine | None:
        """A random manager that has the true state."""
        managers = [machine for machine in self._trusted_managers() if machine.is_up]
        return self.rng.choice(managers) if managers else None

    async def call(self, method: str, path: str, body: object = None) -> Answer:
        """Send an API request to a random manager that has the true state."""
        if manager := self.pick_manager():
            return await manager.call(method, path, body)
        await trio.sleep(0.1)
        return Answer(0)

    def begin_era(self, machines: set, *, forgive: bool) -> None:
        self.era += 1
        self.has_lost_state = True
        self.checks.choose(machines, forgive=forgive)

    def stop(self) -> None:
        self.has_ended = True
        for machine in self.machines.values():
            machine.kill()
        self.nursery.cancel_scope.cancel()

    # The run.

    async def run(self) -> None:
        try:
            await self._run()
        finally:
            self.has_ended = True

    async def _run(self) -> None:
        async with trio.open_nursery() as self.nursery:
            if self.owner and self.owner.is_calm:
                self._actions, self._faults, self._traps = list(PLANNED), ["no_fault"], []
                self._has_volumes = False
            self.note(None, "plan", actions=self._actions, faults=self._faults, traps=self._traps)
            for machine in self.machines.values():
                self.nursery.start_soon(machine.supervise)
            await self._form_cluster()
            self.nursery.start_soon(self.operator.run)
            async with trio.open_nursery() as users:
                self._start_users(users)
                self.faults.traps = self._traps
                may_wait = self._has_volumes and self.rng.random() < 0.8
                # Copies, backups, failovers and sleep take their time.
                is_slow = self._has_volumes or self.is_automated or self.newcomer or self.archivist
                seconds = self.seconds * (2 if is_slow else 1)
                seconds *= 3 if self.owner else 1  # the observer has patience
                if self.pipeline or self.team:  # commands wait for tasks, and laptops sleep
                    seconds = self.seconds * 2
                await self.faults.run(self._faults, self.clock.now + seconds, after_copy=may_wait)
                users.cancel_scope.cancel()
            if self.owner:
                await self.owner.finish()
            self.note(None, "the faults have ended")
            await self.check_end()
            self.stop()

    async def check_end(self) -> None:
        if self.is_automated:
            await self.automation.check()
        if self.pipeline:
            await self.pipeline.check()
        if self.team:
            await self.team.finish()
        if self.archivist:
            self.archivist.end_faults()
        for restic in (self.volumes.restic, self.volumes.state_restic):
            restic.let_locks_lapse()
        if self.database:
            await self.database.check()
        await check_outcome(self)
        if self.archivist:
            await self.archivist.check()
        if self.groups:
            self.groups.check()
        if self.publisher:
            await self.publisher.check()

    async def _form_cluster(self) -> None:
        await trio.sleep(0.1)
        first, *others = self.machines.values()
        self.checks.require((await first.call("POST", "/swarm/init", {})).ok, 8, "init fails")
        moment = self.rng.randrange(len(others) + 2)
        for number, machine in enumerate(others):
            if number == moment:
                self.faults.take_snapshot()
            await self.operator.join(machine, "Worker")
        if moment == len(others):
            self.faults.take_snapshot()
        for machine in others[: self._promotions]:
            await self.admin.set_role(machine, "manager")
        await self.call("POST", "/services/create", service_spec("db", "serves:1"))
        await trio.sleep(6.0)
        if moment > len(others):
            self.faults.take_snapshot()

    def _start_users(self, nursery: trio.Nursery) -> None:
        for _ in range(3):
            nursery.start_soon(self.writers.run)
        if self.is_automated:
            nursery.start_soon(self.automation.run)
        elif user := self.pipeline or self.team:
            nursery.start_soon(user.run)
        elif user := self.groups or self.members or self.newcomer or self.archivist:
            nursery.start_soon(user.run)
        elif self.owner:
            self.nursery.start_soon(self.owner.watch)
            nursery.start_soon(self.owner.run)
        elif self.rng.random() < 0.5:
            nursery.start_soon(Deployer(self).run)
        if self.publisher:
            nursery.start_soon(self.publisher.run)
        if self._has_volumes:
            nursery.start_soon(self.keeper.run)
        if actions := [*self._actions, *(("lead", "drain", "drain") if self.members else ())]:
            nursery.start_soon(self.admin.run, actions)

    def rare_states(self) -> dict[str, int]:
        """1 for each rare state that this run has reached."""
        return {state: 1 for state in RARE_STATES if self.counts[state]}

    def digest(self) -> str:
        """Hash the run's log. Certificates and tokens are random, so they are left out."""
        lines = (" ".join(line.split()[:3]) for line in self.story)
        return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]


def _traceback(fields: dict) -> str:
    error = fields.get("exc_info")
    return "".join(traceback.format_exception(error)) if error else traceback.format_exc()


def simulate(seed: int, *, without=(), kind=World, **options) -> World:
    """Run a seed; ``checks.failure`` of the result is the promise that was broken, if any."""
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as root:
        world = kind(seed, Path(root), **options)
        trio._core._run._r.seed(seed)
        with (
            replaced(without),
            simulated_edges(world),
            replaced([*world.checks.replacements(), *world.volumes.replacements()]),
            replaced(world.defaults.replacements()),
            replaced(world.publisher.replacements() if world.publisher else []),
            replaced(world.database.replacements() if world.database else []),
            replaced(world.owner.observer.replacements() if world.owner else []),
        ):
            try:
                trio.run(world.run, clock=world.clock)
            except BaseExceptionGroup as group:
                if group.subgroup(KeyboardInterrupt):  # pytest would fail one test, and go on
                    raise KeyboardInterrupt from None
                raise
    return world
