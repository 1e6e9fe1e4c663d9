"""The simulation's faults: each one begins, lasts a while, and ends."""

import contextvars

import trio
from msgspec.structs import replace
from swarmlet.runtime.clock import SECOND
from swarmlet.state.commands import FORMAT

from tests.sim.cluster.outcome import check_agreement

DAY = 86_400 * SECOND

#: Seconds within which a manager on an old disk must stop, once other nodes can reach it.
STOPS_WITHIN = 25.0


class Faults:
    def __init__(self, world) -> None:
        self.world = world
        self.rng = world.rng
        #: Kinds of faults that may hit a daemon in the middle of an operation.
        self.traps: list = []
        #: Whether a manager has lost its state since the cluster last had to be forced.
        self.has_lost_manager = False
        self._active = 0
        self._is_exclusive = False
        self._trap_sprung = trio.Event()
        self._snapshot_voters: set[str] = set()
        self._snapshot: dict | None = None

    def is_calm(self) -> bool:
        return not self._active and all(m.is_up for m in self.world.machines.values())

    async def run(self, kinds: list[str], until: float, *, after_copy: bool = False) -> None:
        """Inject random faults until the time ``until``, and return when all have ended."""
        async with trio.open_nursery() as self._nursery:
            if after_copy:  # only traps come before a volume's first copy
                await self.world.keeper.wait_first_copy()
            while kinds and trio.current_time() < until:
                self._nursery.start_soon(self._inject, getattr(self, self.rng.choice(kinds)))
                await self.world.pause(6.0)
            self.traps = []
            for machine in self.world.machines.values():
                machine.set_trap(0, None)

    async def _inject(self, fault, machine=None) -> None:
        if self._is_exclusive and machine is None:
            return
        machine = machine or self._pick_victim()
        self._active += 1
        self.world.note(machine, f"fault: {fault.__name__}")
        await fault(machine)
        self.world.note(machine, f"end of {fault.__name__}")
        self._active -= 1

    def _pick_victim(self):
        """Pick a random machine, favouring the leader and machines with data."""
        machines, leader = list(self.world.machines.values()), self.world.leader()
        with_data = [m for m in machines if any(map(m.engine.running, ("db", "store", "postgres")))]
        if database := self.world.database:
            with_data = list(filter(None, (database.home, *database.complete_copies())))
        group = self.rng.choice((machines, [leader] if leader else [], with_data))
        return self.rng.choice(group or machines)

    async def _last(self) -> None:
        await trio.sleep(self.rng.uniform(0.5, 1.0) * self.rng.choice((1, 4, 12, 20)))

    # Crashes at chosen points.

    def maybe_set_trap(self, machine) -> None:
        """Maybe inject a fault at one of the next steps of this machine or of the leader."""
        if self.traps and not self._is_exclusive and self.rng.random() < 0.6:
            victim = self.rng.choice((machine, self.world.leader() or machine))
            victim.set_trap(self.rng.randrange(self.rng.choice((6, 20, 60))), self._spring)

    def _spring(self, machine) -> None:
        trap = self.rng.choice(self.traps)
        self.world.counts[f"{trap} at a chosen step"] += 1
        if self.rng.random() < 0.5:
            self._trap_sprung.set()
            self._trap_sprung = trio.Event()
        if trap == "full_disk":
            machine.disk.is_full = True
        elif trap == "power_cut":
            machine.power_off()
        elif trap == "crash":
            machine.kill()
        elif trap == "isolation":
            self.world.network.cuts |= self._pairs([machine])
            self.world.network.changed()
        # Not in the daemon's context, or the fault would stand still with its machine.
        contextvars.Context().run(
            self._nursery.start_soon, self._inject, getattr(self, trap), machine
        )

    # Machines.

    async def no_fault(self, _machine) -> None:
        """Only let the time of a run pass."""

    async def crash(self, machine) -> None:
        machine.kill()
        await machine.wait_ended()

    async def power_cut(self, machine) -> None:
        machine.power_off()
        await self._last()
        machine.power_on()

    async def stall(self, machine, seconds: float = 0.0) -> None:
        """Let a machine stand still, as a rented one does while its host is busy."""
        if machine.is_up and not machine.stall:
            machine.stand_still()
            self.world.counts["stall"] += 1
            await trio.sleep(seconds or self.rng.uniform(3, 20))
            machine.resume()

    async def long_absence(self, machine) -> None:
        """Power off one machine for long, so that the others can change the cluster meanwhile."""
        if not all(other.has_power for other in self.world.machines.values()):
            return
        machine.power_off()
        with trio.move_on_after(self.rng.uniform(15, 35)):
            await self._trap_sprung.wait()  # the worst moment to come back
        machine.power_on()

    async def absence_of_a_primary(self, _machine) -> None:
        """Power off or isolate the node of a volume with a copy, until that copy has taken over."""
        account = self.world.volumes.accounts["data"]
        machine = account.home
        if not (account.group and account.group.copies and self.is_only_fault() and machine):
            return
        if self.world.keeper.is_maintaining and self.rng.random() < 0.8:
            return  # most drains reach their last copy
        if self.rng.random() < 0.3:
            await self._drop(self.world.network.cuts, self._pairs([machine]), seconds=20.0)
            return
        machine.power_off()
        with trio.move_on_after(25.0):
            while account.home is machine:  # noqa: ASYNC110
                await trio.sleep(1.0)
            await trio.sleep(self.rng.uniform(0, 5))
        machine.power_on()

    async def absence_of_a_database(self, _machine) -> None:
        """Take the node of a database or of its copy away, for as long as a failover takes."""
        database = self.world.database
        if not (self.is_only_fault() and (copies := database.complete_copies()) and database.home):
            return
        machine = self.rng.choice((database.home, database.home, *copies))
        seconds = self.rng.uniform(8, 25)
        self.maybe_set_trap(self.rng.choice(copies))
        how = self.rng.choice(("power cut", "isolation", "cut from the managers", "stall"))
        self.world.note(machine, f"absent by {how}")
        if how == "power cut":
            machine.power_off()
            await trio.sleep(seconds)
            machine.power_on()
        elif how == "stall":
            await self.stall(machine, seconds)
        else:
            pairs = self._pairs([machine])
            if how == "cut from the managers":  # the log still flows
                spared = {other.name for other in (database.home, *copies)}
                pairs = {pair for pair in pairs if not spared.issuperset(pair)}
            await self._drop(self.world.network.cuts, pairs, seconds=seconds)

    async def restart(self, machine) -> None:
        await machine.stop_daemon()
        await trio.sleep(self.rng.random())
        machine.power_on()

    async def blackout(self, _machine) -> None:
        async with trio.open_nursery() as nursery:
            for machine in self.world.machines.values():
                nursery.start_soon(self.power_cut, machine)

    async def reboot(self, machine) -> None:
        await machine.shut_down()
        await self._last()
        machine.power_on()

    async def nightly_reboots(self, _machine) -> None:
        """Reboot all machines within seconds of each other."""

        async def reboot_soon(machine) -> None:
            await trio.sleep(self.rng.uniform(0, 4))
            await self.reboot(machine)

        async with trio.open_nursery() as nursery:
            for machine in self.world.machines.values():
                nursery.start_soon(reboot_soon, machine)

    async def older_release(self, machine) -> None:
        """Make a worker report for a while that it reads only the previous log format."""
        async with self.world.operator.lock:
            if machine.manager or machine.last_node_id in self.world.voters() or not machine.is_up:
                return
            machine.reads = FORMAT - 1
        await self.restart(machine)
        await trio.sleep(self.rng.uniform(10, 25))
        machine.reads = FORMAT
        await self.restart(machine)

    async def flipped_bit(self, machine) -> None:
        """Corrupt the state in a manager's memory."""
        manager = machine.manager
        if manager and manager.is_ready() and len(self.world.voters()) > 2 and self.is_only_fault():
            store = manager.replica._store
            if secrets := store.secrets.ordered():
                store.secrets.put(replace(secrets[0], created_at=secrets[0].created_at + 1))
                self.world.on_next_log(machine, "manager-resyncing", self.maybe_set_trap)
                if (leader := self.world.leader()) and self.rng.random() < 0.3:  # out of Raft
                    self.world.on_next_log(leader, "member-removed", lambda _: machine.kill())

    def is_only_fault(self) -> bool:
        return self._active == 1

    # The network.

    def _pairs(self, side: list, *, both_ways: bool = True) -> set[tuple[str, str]]:
        others = [m for m in self.world.machines.values() if m not in side]
        pairs = {(other.name, machine.name) for other in others for machine in side}
        return pairs | {(b, a) for a, b in pairs if both_ways}

    async def _drop(self, rules: set, pairs: set, *, seconds: float = 0.0) -> None:
        rules |= pairs
        self.world.network.changed()
        if seconds:
            await trio.sleep(seconds)
        else:
            await self._last()
        rules -= pairs
        self.world.network.changed()

    async def isolation(self, machine) -> None:
        await self._drop(self.world.network.cuts, self._pairs([machine]))

    async def partition(self, machine) -> None:
        side = [m for m in self.world.machines.values() if m is machine or self.rng.random() < 0.4]
        await self._drop(self.world.network.cuts, self._pairs(side))

    async def one_way_cut(self, machine) -> None:
        other = self.rng.choice(list(self.world.machines))
        await self._drop(self.world.network.cuts, {(machine.name, other)})

    async def closed_port(self, machine) -> None:
        pairs = sorted(self._pairs([machine], both_ways=False))
        some = {pair for pair in pairs if self.rng.random() < 0.7}
        await self._drop(self.world.network.closed_ports, some)

    async def bad_network(self, _machine) -> None:
        network = self.world.network
        network.latency, network.loss = self.rng.uniform(0.005, 0.08), self.rng.uniform(0, 0.1)
        await self._last()
        network.latency, network.loss = 0.0005, 0.0

    # Disks.

    async def full_disk(self, machine) -> None:
        machine.disk.is_full = True
        await self._last()
        machine.disk.is_full = False

    async def slow_disk(self, machine) -> None:
        machine.disk.latency = self.rng.choice((0.1, 1.0, 6.0))
        await self._last()
        machine.disk.latency = 0.001
        await trio.sleep(9.0)  # the last slow write

    def take_snapshot(self) -> None:
        """Copy the state directories and volumes of all machines, as they are durable now."""
        self._snapshot = {
            machine: (machine.last_node_id, dict(machine.disk.durable), machine.engine.image())
            for machine in self.world.machines.values()
            if machine.node_id
        }
        self._snapshot_voters = self.world.voters()

    def forget_snapshot(self) -> None:
        self._snapshot = None

    async def _wait_settled(self) -> bool:
        """Wait until other faults end and all is replicated; returns False on a timeout."""
        self._is_exclusive = True
        with trio.move_on_after(60):
            while not (self.is_only_fault() and self.world.is_settled()):  # noqa: ASYNC110
                await trio.sleep(0.5)
            return True
        self._is_exclusive = False
        return False

    async def _replace_disks(self, images: dict) -> None:
        for machine in images:
            machine.set_trap(0, None)
            machine.power_off()
        await trio.sleep(self.rng.uniform(3, 8))
        for machine, image in images.items():
            await machine.wait_ended()
            machine.disk.restore(image)
            self.world.checks.obeyed.pop(machine, None)
        self.world.has_lost_state = self.has_lost_manager = True

    def replace_volumes(self, machine, image: tuple) -> None:
        """Give a machine that is off the volumes of an earlier snapshot, or none."""
        self.world.note(machine, "volumes lost with a disk")
        with self.world.volumes.damaging(machine):
            machine.engine.restore(image)

    async def rollback(self, machine) -> None:
        """Restart one machine, or all managers, from the earlier snapshot of their disks."""
        world = self.world
        if not await self._wait_settled():
            return
        snapshot, voters = self._snapshot or {}, world.voters()
        managers = [m for m in world.machines.values() if m.node_id in voters]
        copied = [m for m in managers if m in snapshot]
        machine = self.rng.choice(copied) if copied and self.rng.random() < 0.7 else machine
        if (home := world.volumes.accounts["data"].home) and self.rng.random() < 0.6:
            machine = home
        is_total = managers == [machine] or (machine in managers and self.rng.random() < 0.2)
        victims = managers if is_total else [machine]
        is_possible = all(m in snapshot and snapshot[m][0] == m.node_id for m in victims)
        if is_possible and (not is_total or voters == self._snapshot_voters):
            world.counts["rollback of all managers" if is_total else "rollback of a machine"] += 1
            await self._replace_disks({m: snapshot[m][1] for m in victims})
            if not is_total and machine.engine.volumes and self.rng.random() < 0.6:
                self.replace_volumes(machine, snapshot[machine][2])
            if is_total:
                world.begin_era(set(victims), forgive=False)
            else:
                world.checks.doubted.add(machine)
            await self._boot_from_old_disks(victims, is_total=is_total)
        self._is_exclusive = False
        if self.rng.random() < 0.5:
            self.take_snapshot()

    async def _boot_from_old_disks(self, victims: list, *, is_total: bool) -> None:
        world, (machine, *_) = self.world, victims
        if self.rng.random() < 0.4:  # restart the others too, so that they have only their disks
            for other in world.machines.values():
                other.kill()
        cuts = self._pairs(victims) if self.rng.random() < 0.5 else set()
        world.network.cuts |= cuts
        for victim in victims:
            victim.power_on()
        for number in range(
            self.rng.choice((10, 100)) if cuts else 0
        ):  # its terms and indexes grow
            await trio.sleep(0.1 if machine.is_up else 1.0)
            await machine.call("POST", "/configs/create", {"Name": f"lost{number}", "Data": "eA=="})
            if self.rng.random() < 0.04:
                await self.crash(machine)
        world.network.cuts -= cuts
        world.network.changed()
        if self.rng.random() < 0.5 and (leader := world.leader()):
            await self.restart(leader)
        with trio.move_on_after(STOPS_WITHIN):
            await trio.sleep(3.0)
            while not machine.is_up or (machine.manager and machine in world.checks.doubted):  # noqa: ASYNC110
                await trio.sleep(1.0)
        manager = machine.manager
        if not is_total and world.leader() and manager and machine in world.checks.doubted:
            is_removed = world.leader().manager.replica.view.node(machine.node_id) is None
            if is_removed and len(manager.replica.view.nodes()) == 1:
                # It has nobody to ask, and no node calls it. Only its admin can end that.
                await machine.call("POST", "/swarm/leave?force=true")
                return
            leads = manager.member.leadership.is_leader
            world.checks.require(not leads, 2, f"{machine} leads a second cluster from an old disk")

    async def lost_writes(self, _machine) -> None:
        """Roll a follower's disk back to before log entries that it has acknowledged."""
        world = self.world
        if not await self._wait_settled():
            return
        images = {m: dict(m.disk.durable) for m in world.machines.values() if m.manager}
        ids = {machine: machine.node_id for machine in images}
        await world.writers._add_secret()
        if not await self._wait_settled():
            return
        same = [m for m in images if m.manager and m.node_id == ids[m] and m is not world.leader()]
        if len(same) > 1:
            machine, world.admin.are_roles_frozen = self.rng.choice(same), True
            await self._replace_disks({machine: images[machine]})
            world.checks.doubted.add(machine)
            if self.rng.random() < 0.7:
                world.on_next_log(
                    machine, "manager-stopped", world.admin.replace_leader_after_crash
                )
            machine.power_on()
            await trio.sleep(4.0)
            await check_agreement(world)
            world.admin.are_roles_frozen = False
        self._is_exclusive = False

    async def lost_disk(self, machine) -> None:
        if await self._wait_settled() and self.world.voters() != {machine.node_id}:
            await self._replace_disks({machine: {}})
            machine.last_node_id = ""
            if machine.engine.volumes and self.rng.random() < 0.6:
                self.replace_volumes(machine, ({}, {}))
            machine.power_on()
        self._is_exclusive = False

    # Clocks.

    def _wrong_clock(self) -> int:
        self.world.counts["wrong clock"] += 1
        return self.rng.choice((-1, 1)) * self.rng.choice((600 * SECOND, DAY, 70 * DAY, 365 * DAY))

    async def clock_jump(self, machine) -> None:
        machine.clock_error = self._wrong_clock()
        await trio.sleep(self.rng.uniform(1, 25))
        machine.clock_error = 0

    async def isolation_under_a_slow_clock(self, _machine) -> None:
        """Isolate ``db`` under a slow leader clock, so that its replacement looks older."""
        leader, machines = self.world.leader(), self.world.machines.values()
        hosts = [machine for machine in machines if machine.engine.running("db")]
        if leader and hosts and leader not in hosts:
            leader.clock_error = -abs(self._wrong_clock())
            await self._drop(self.world.network.cuts, self._pairs(hosts), seconds=20.0)
            leader.clock_error = 0

    async def boot_with_wrong_clock(self, machine) -> None:
        machine.power_off()
        await trio.sleep(self.rng.uniform(0.5, 3))
        machine.clock_error = self._wrong_clock()
        machine.power_on()
        await trio.sleep(self.rng.uniform(5, 25))
        machine.clock_error = 0

    async def months_off(self, _machine) -> None:
        if await self._wait_settled():
            self.forget_snapshot()
            for machine in self.world.machines.values():
                machine.power_off()
            self.world.time_skipped += self.rng.choice((70, 200)) * DAY
            for machine in self.rng.sample(
                list(self.world.machines.values()), len(self.world.machines)
            ):
                await trio.sleep(self.rng.uniform(0, 3))
                self.maybe_set_trap(machine)
                machine.power_on()
        self._is_exclusive = False
