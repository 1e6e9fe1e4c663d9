"""An administrator, who changes roles, drains, removes and joins nodes, and rotates keys."""

import trio


class Admin:
    def __init__(self, world) -> None:
        self.world = world
        self._busy: set = set()
        #: While set, no node is promoted or demoted.
        self.are_roles_frozen = False

    async def run(self, actions: list[str]) -> None:
        while True:
            await self.world.pause(6.0)
            machine = self.world.rng.choice(list(self.world.machines.values()))
            await getattr(self, self.world.rng.choice(actions))(machine)

    async def edit_node(self, node_id: str, **changes: str):
        """Change a node's spec; returns the response and the previous spec."""
        answer = await self.world.call("GET", f"/nodes/{node_id or 'unknown'}")
        if not answer.ok:
            return answer, {}
        spec, version = answer.body["Spec"], answer.body["Version"]["Index"]
        path = f"/nodes/{node_id}/update?version={version}"
        return await self.world.call("POST", path, spec | changes), spec

    async def set_role(self, machine, role: str) -> bool:
        if machine in self._busy or self.are_roles_frozen:
            return False
        world, node_id, era = self.world, machine.last_node_id, self.world.era
        self._busy.add(machine)
        try:
            world.note(None, f"make {role}", node=machine.name)
            answer, _ = await self.edit_node(node_id, Role=role)
        finally:
            self._busy.discard(machine)
        world.note(None, f"make {role}", node=machine.name, answer=answer[:2])
        if "loss of quorum" in str(answer.body):
            world.counts["demotion refused"] += 1
        if answer.ok and era == world.era and (voters := world.voters()):
            is_right = (node_id in voters) == (role == "manager")
            is_right = is_right or node_id in world.rejoining
            world.checks.require(is_right, 6, f"{machine} is reported to be a {role}, and is none")
        return answer.ok

    async def toggle_role(self, machine) -> None:
        self.world.faults.maybe_set_trap(machine)
        is_voter = machine.last_node_id in self.world.voters()
        await self.set_role(machine, "worker" if is_voter else "manager")

    async def change_several_roles(self, _machine) -> None:
        """Change the roles of two nodes concurrently, as a script or two people might."""
        machines = list(self.world.machines.values())
        async with trio.open_nursery() as nursery:
            for machine in self.world.rng.sample(machines, min(2, len(machines))):
                nursery.start_soon(self.toggle_role, machine)
                await trio.sleep(self.world.rng.choice((0, 0.05, 1)))

    async def demote_and_promote(self, machine) -> None:
        await self.set_role(machine, "worker")
        self.world.faults.maybe_set_trap(machine)
        await self.set_role(machine, "manager")

    async def shrink_and_grow(self, machine) -> None:
        """Demote the managers that are off, then the others down to one; then promote again."""
        others = [m for m in self.world.machines.values() if m is not machine]
        for other in sorted(others, key=lambda m: m.is_up):
            if other.last_node_id in self.world.voters():
                await self.set_role(other, "worker")
        for other in self.world.rng.sample(others, len(others)):
            self.world.faults.maybe_set_trap(other)
            await self.set_role(other, "manager")

    async def lead(self, machine) -> None:
        await self.world.call("POST", f"/swarmlet/nodes/{machine.last_node_id or 'none'}/lead")

    def replace_leader_after_crash(self, machine) -> None:
        """Crash a manager that has just noticed its old disk, and make another one the leader.

        It then catches up under that leader and stays a manager. Without the crash, the operator
        would demote it, which would hide a wrong status that the former leader keeps for it.
        """
        world, leader = self.world, self.world.leader()
        machine.kill()
        if others := [m for m in world.machines.values() if m.manager and m is not leader]:
            world.nursery.start_soon(self.lead, world.rng.choice(others))

    async def drain(self, machine) -> bool:
        """Drain a node for a while. Returns whether it was activated again."""
        self.world.note(None, "drain", node=machine.name)
        await self.edit_node(machine.last_node_id, Availability="drain")
        await self.world.pause(8.0)
        return await self.activate(machine)

    async def activate(self, machine) -> bool:
        answer, _ = await self.edit_node(machine.last_node_id, Availability="active")
        return answer.ok

    async def end_drains(self) -> None:
        """Activate a node that was being drained when the faults ended; it may be the only one."""
        leader = self.world.leader()
        for node in list(leader.manager.replica.view.nodes()) if leader else ():
            if node.spec.availability != "active":
                await self.edit_node(node.id, Availability="active")

    async def remove(self, machine) -> None:
        """Remove a node from the cluster; the simulated operator joins it again later."""
        if await self.set_role(machine, "worker"):
            self.world.note(None, "remove", node=machine.name)
            await self.world.call("DELETE", f"/nodes/{machine.last_node_id}?force=1")

    async def _edit_cluster(self, machine, changes: dict, query: str = "") -> None:
        if (answer := await self.world.call("GET", "/swarm")).ok:
            self.world.faults.maybe_set_trap(machine)
            path = f"/swarm/update?version={answer.body['Version']['Index']}{query}"
            await self.world.call("POST", path, answer.body["Spec"] | changes)

    async def rotate_ca(self, machine) -> None:
        self.world.note(None, "rotate the CA")
        self.world.faults.forget_snapshot()
        await self._edit_cluster(
            machine, {"CAConfig": {"ForceRotate": self.world.rng.getrandbits(30)}}
        )

    async def rotate_tokens(self, machine) -> None:
        await self._edit_cluster(machine, {}, "&rotateWorkerToken=true&rotateManagerToken=true")

    async def change_lock(self, machine) -> None:
        is_locked = self.world.rng.random() < 0.7
        self.world.note(None, "autolock", on=is_locked)
        query = "&rotateManagerUnlockKey=true" * is_locked
        await self._edit_cluster(
            machine, {"EncryptionConfig": {"AutoLockManagers": is_locked}}, query
        )
