"""A simulated operator, who follows each node's error messages and docs/recovery.md."""

import math

import trio
from swarmlet.model.objects import STATE_DIFFERS

from tests.sim.cluster.engine import MISSING_FOLDER

#: Seconds that the operator watches a cluster without a leader, or a lost node, before acting.
PATIENCE = 25.0


class Operator:
    def __init__(self, world) -> None:
        self.world = world
        self.lock = trio.Lock()
        self._first_seen: dict[object, float] = {}

    async def run(self) -> None:
        while True:
            await trio.sleep(4.0)
            async with self.lock:
                await self.inspect_all()

    def _lasts(self, key: object, is_so: object) -> bool:
        """Whether a condition has held for long, while no fault could explain it."""
        now = trio.current_time()
        if not is_so or not self.world.faults.is_calm():
            self._first_seen.pop(key, None)
        elif now - self._first_seen.setdefault(key, now) > PATIENCE:
            del self._first_seen[key]
            return True
        return False

    async def inspect_all(self) -> None:
        for machine in self.world.machines.values():
            if machine.is_up:
                await self._inspect(machine)
        stopped = [m for m in self.world.machines.values() if self._has_stopped(m)]
        if self._lasts("no leader", not self.world.leader()):
            has_reason = stopped or self.world.faults.has_lost_manager
            self.world.checks.require(has_reason, 6, "all machines run, and there is no leader")
            await self.force_new_cluster()

    def _has_stopped(self, machine) -> bool:
        return machine.is_up and "has stopped" in machine.process.node.local_state().error

    async def _inspect(self, machine) -> None:
        local, world = machine.process.node.local_state(), self.world
        if local.state == "locked":
            await self._unlock(machine)
        elif local.state == "inactive":
            await self.join(machine, world.rng.choice(("Worker", "Worker", "Manager")))
        elif "has stopped" in local.error:
            await self._bring_back(machine)
        elif "two clusters" in local.error:
            if machine in world.checks.doubted:
                await self.leave(machine)
        elif "swarmlet leave" in local.error:
            await self.leave(machine)
        elif self._lasts((machine, "older"), "does not obey" in local.error and world.leader()):
            obeyed = world.checks.obeyed.pop(machine, None)
            is_other = not obeyed or not world.checks.truth.continues(obeyed[-1].history)
            world.checks.require(is_other, 8, f"{machine} refuses the true leader")
            world.checks.require(world.has_lost_state, 8, f"{machine} refuses its only cluster")
            world.note(machine, "last leader forgotten")
            await machine.stop_daemon()
            (machine.disk.root / "tasks/leader.json").unlink(missing_ok=True)
            machine.disk.restore(machine.disk.image())
            machine.power_on()
        elif self._lasts((machine, "lost"), self._knows_no_manager(machine)):
            world.note(machine, "managers named in the settings")
            machine.managers_setting = ",".join(m.address for m in world.machines.values())
            await machine.stop_daemon()
            machine.power_on()

    async def _bring_back(self, machine) -> None:
        """Demote and promote a manager that has stopped, or make it leave if it was removed."""
        world = self.world
        if (await world.call("GET", f"/nodes/{machine.node_id}")).status == 404:
            await self.leave(machine)
        elif world.leader() and await world.admin.set_role(machine, "worker"):
            await world.admin.set_role(machine, "manager")

    def _knows_no_manager(self, machine) -> bool:
        known = {peer.id for peer in machine.membership.file.managers} - {machine.node_id}
        voters = self.world.voters()
        return voters and not known & voters and not machine.membership.agent.session.manager

    async def _unlock(self, machine) -> None:
        for key in reversed(list(filter(None, self.world.checks.unlock_keys))):
            if (await machine.call("POST", "/swarm/unlock", {"UnlockKey": key})).status != 401:
                return
        self.world.checks.fail(8, f"no key that the cluster ever had unlocks {machine}")

    async def join(self, machine, role: str) -> None:
        world = self.world
        if (swarm := await world.call("GET", "/swarm")).ok and (leader := world.leader()):
            world.checks.obeyed.pop(machine, None)
            body = {"JoinToken": swarm.body["JoinTokens"][role], "RemoteAddrs": [leader.address]}
            world.checks.wiping.add(machine)  # a join that fails leaves nothing
            answer = await machine.call("POST", "/swarm/join", body)
            world.checks.wiping.discard(machine)
            world.note(machine, "join", role=role, answer=answer[:2])

    async def leave(self, machine) -> None:
        checks = self.world.checks
        self.world.note(machine, "leave")
        self.world.faults.maybe_set_trap(machine)
        checks.wiping.add(machine)
        await machine.call("POST", "/swarm/leave?force=1")
        checks.wiping.discard(machine)

    async def force_new_cluster(self) -> None:
        """Force a new cluster from the manager that has most of the true history."""
        world = self.world
        managers = [m for m in world.machines.values() if m.manager or self._has_stopped(m)]
        survivor = max(managers, key=self._true_depth, default=None)
        world.checks.require(survivor, 8, "no manager is left")
        if survivor is not None:
            world.note(survivor, "force a new cluster")
            world.begin_era({survivor}, forgive=True)
            world.faults.maybe_set_trap(survivor)
            while survivor.is_up and survivor.process.node.local_state().state == "locked":
                await self._unlock(survivor)
            answer = await survivor.call("POST", "/swarm/init", {"ForceNewCluster": True})
            is_refused = answer.status == 400
            world.checks.require(not is_refused, 8, f"the advice leads nowhere: {answer.body}")
            world.faults.has_lost_manager = not answer.ok

    def _true_depth(self, machine) -> float:
        state, truth = self.world.checks.last_states.get(machine), self.world.checks.truth
        if state is None or (machine.manager and not machine.manager.is_ready()):
            return -math.inf
        while not truth.continues(state) and state.parent:
            state = state.parent
        return state.depth + 0.5 * bool(machine.manager)

    async def tidy_up(self, nodes: list[dict], services: list[dict]) -> None:
        """Clean up after the users: nodes without a machine, drains, and broken services."""
        world = self.world
        present = {machine.last_node_id for machine in world.machines.values()}
        for node in nodes:
            if node["ID"] not in present and node["Status"]["State"] == "down":
                await world.admin.edit_node(node["ID"], Role="worker")
                answer = await world.call("DELETE", f"/nodes/{node['ID']}")
                if not answer.ok and " volume " in str(answer.body):  # give up its volumes
                    await world.call("DELETE", f"/nodes/{node['ID']}?force=1")
            elif self._lasts(node["ID"], node["Status"].get("Message") == STATE_DIFFERS):
                await world.admin.edit_node(node["ID"], Role="worker")
                await world.admin.edit_node(node["ID"], Role="manager")
            elif node["Spec"]["Availability"] != "active":
                await world.admin.edit_node(node["ID"], Availability="active")
        for service in services:
            container = service["Spec"]["TaskTemplate"]["ContainerSpec"]
            is_paused = "paused" in service.get("UpdateStatus", {}).get("State", "")
            if container["Image"] == "crashes:1" or is_paused:
                container["Image"] = "serves:1"
                mounts = container.get("Mounts", ())
                container["Mounts"] = [m for m in mounts if m["Source"] != MISSING_FOLDER]
                service["Spec"]["TaskTemplate"]["ForceUpdate"] = world.rng.getrandbits(20)
                path = f"/services/{service['ID']}/update?version={service['Version']['Index']}"
                await world.call("POST", path, service["Spec"])
