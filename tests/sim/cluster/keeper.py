"""A simulated user who updates, moves, backs up and restores a database under faults."""

import re
import shutil

import trio
from swarmlet.model.volumes.records import OperationKind

from tests.sim.cluster.users import encoded, service_spec

BACKUPS = {"swarmlet.backup.to": "/mnt/backups", "swarmlet.backup.secret": "backup"}
COPIES = {
    "swarmlet.volumes.copies": "2",
    "swarmlet.volumes.every": "5s",
    "swarmlet.volumes.failover-after": "4s",
    "swarmlet.volumes.max-age": "20s",
}

#: After so many failures, the next try is later than the end of a run.
LONG_BACKOFF = 5


def _mount(name: str) -> dict:
    return {"Type": "volume", "Source": name, "Target": f"/{name}"}


def writer_spec(name: str, volume: str, labels: dict, **more) -> dict:
    return service_spec(
        name, "writes:1", container={"Mounts": [_mount(volume)]}, Labels=labels, **more
    )


def reader_spec(volume: str) -> dict:
    """A global service that mounts a volume read-only, as one that ships logs."""
    container = {"Mounts": [_mount(volume) | {"ReadOnly": True}]}
    return service_spec("reader", "serves:1", container=container, Mode={"Global": {}})


class VolumeKeeper:
    """Runs ``store`` on the volume ``data``, and ``spare``, which shares its repository."""

    NAME = "data"

    def __init__(self, world) -> None:
        self.world = world
        self.spec: dict | None = None
        self.is_maintaining = False
        self.account = world.volumes.accounts[self.NAME]

    async def run(self) -> None:
        call, rng = self.world.call, self.world.rng
        await self.create_password()
        backup = dict(BACKUPS)
        if rng.random() < 0.4:
            backup |= {"swarmlet.backup.schedule": "@every 15s", "swarmlet.backup.keep": "2"}
            await call("POST", "/services/create", writer_spec("spare", "other", backup))
            backup |= {
                "swarmlet.backup.verify": "@every 60s",
                "swarmlet.backup.verify-command": "x",
            }
        labels = backup | {"swarmlet.volumes.policy": rng.choice(("move", "stay", "stay"))}
        labels |= COPIES if rng.random() < 0.85 else {}
        order = {"Order": rng.choice(("stop-first", "start-first"))}
        self.spec = writer_spec("store", self.NAME, labels, UpdateConfig=order)
        answer = await call("POST", "/services/create", self.spec)
        assert answer.status != 400, answer
        actions = rng.sample(
            (
                *(self.update, self.recreate_service, self._update_and_revert, self._add_reader),
                *(self._lose_and_recover, self._break_store, self._take_snapshot),
            ),
            3,
        )
        if rng.random() < 0.5:
            await self.wait_first_copy()
            await self.maintain()
        while True:
            await self.world.pause(4.0)
            self.world.faults.maybe_set_trap(rng.choice(list(self.world.machines.values())))
            await rng.choice((self._move, self._back_up, self.maintain, self.maintain, *actions))()

    async def create_password(self) -> None:
        call, password = self.world.call, {"Name": "backup", "Data": encoded("RESTIC_PASSWORD=x")}
        while (await call("POST", "/secrets/create", password)).status not in {201, 409}:  # noqa: ASYNC110
            await trio.sleep(1.0)

    # What the keeper does.

    async def request(self, action: str, body: dict, name: str = NAME) -> bool:
        """Request a volume operation; returns whether it was reported as done."""
        self.world.note(None, f"volume {action}", **body)
        path = f"/swarmlet/volumes/{name}"
        answer = await self.world.call("POST", f"{path}/{action}", body)
        if not answer.ok:
            self.world.note(None, f"volume {action} refused", answer=answer[:2])
        for _ in range(30 if answer.ok and answer.body["ID"] else 0):
            await trio.sleep(1.0)
            request = await self.world.call("GET", f"{path}/requests/{answer.body['ID']}")
            if request.ok and request.body["State"] != "running":
                self.world.note(None, f"volume {action} {request.body['State']}", **request.body)
                return request.body["State"] == "done"
        return False

    async def deploy(self, image: str, *volumes: str, replicas: int = 1) -> None:
        self.world.note(None, "deploy store", image=image, volumes=volumes, replicas=replicas)
        self.spec["TaskTemplate"]["ContainerSpec"] = {
            "Image": image,
            "Mounts": [*map(_mount, volumes)],
        }
        self.spec["Mode"]["Replicated"]["Replicas"] = replicas
        answer = await self.world.call("GET", "/services/store")
        if answer.ok:
            path = f"/services/store/update?version={answer.body['Version']['Index']}"
            await self.world.call("POST", path, self.spec)
        elif answer.status == 404:
            await self.world.call("POST", "/services/create", self.spec)

    async def _move(self) -> None:
        await self.request("move", {"Node": self.world.rng.choice(list(self.world.machines))})

    async def update(self) -> None:
        await self.deploy(f"writes:{self.world.rng.randint(1, 2)}", self.NAME)

    async def recreate_service(self) -> None:
        await self.world.call("DELETE", "/services/store")
        await self.update()

    async def _update_and_revert(self) -> None:
        """Update with a new volume and a missing or crashing image, then go back."""
        await self.deploy(self.world.rng.choice(("missing:1", "crashes:1")), self.NAME, "logs")
        await self.world.pause(8.0)
        await self.update()

    async def _add_reader(self) -> None:
        if self.account.home:
            await self.world.call("POST", "/services/create", reader_spec(self.NAME))

    async def _take_snapshot(self) -> None:
        await trio.sleep(1.0)
        if self.world.is_settled() and self.world.faults.is_calm():
            self.world.faults.take_snapshot()

    async def _back_up(self) -> None:
        if await self.request("backup", {}) and self.world.rng.random() < 0.5:
            await self.request("restore", {})

    async def _break_store(self) -> None:
        """Make the backup repository hang, lock, hit read errors or vanish, and try a backup."""
        world, restic = self.world, self.world.volumes.restic
        fault = world.rng.choice(("is_silent", "is_locked", "has_read_errors", *["vanishes"] * 2))
        world.note(None, f"the repository {fault}")
        if fault == "vanishes":
            if restic.is_known() and not world.has_lost_state:
                restic.may_be_made = False
                restic.vanish()
            return
        setattr(restic, fault, True)
        try:
            await self.request("backup", {})
        finally:
            setattr(restic, fault, False)
        if fault == "has_read_errors":
            await self.request("restore", {})

    async def wait_first_copy(self) -> None:
        with trio.move_on_after(10):
            while not (self.account.group and self.account.group.copies):  # noqa: ASYNC110
                await trio.sleep(0.2)

    async def maintain(self) -> None:
        """Drain the node of the volume and wait, as ``node drain --wait`` does."""
        world, group, machine = self.world, self.account.group, self.account.home
        if not group or not group.copies or not machine:
            return
        path, written = f"/swarmlet/nodes/{group.primary}", set(self.account.expected)
        world.note(None, "drain for maintenance", node=machine.name)
        self.is_maintaining = True
        answer, _ = await world.admin.edit_node(group.primary, Availability="drain")
        for _ in range(20 if answer.ok else 0):
            await trio.sleep(1.0)
            moving = await world.call("GET", f"{path}/moving-volumes")
            losses = await world.call("GET", f"{path}/volume-losses")
            if moving.ok and losses.ok and not (moving.body or losses.body or losses.is_stale):
                self._require_last_copy(written & self.account.expected, machine)
                break
        self.is_maintaining = False
        await world.admin.edit_node(group.primary, Availability="active")

    def _require_last_copy(self, written: set[int], machine) -> None:
        account, machine_of = self.account, self.world.volumes.machine_of
        if account.group and account.home is machine and not account.group.operation:
            held = [
                account.writes_on(machine_of(c.node_id), c.snapshot) for c in account.group.copies
            ]
            self.world.counts["last copy"] += 1
            is_safe = any(written <= writes for writes in held)
            self.world.checks.require(is_safe, 4, "a drain has ended without a last copy")

    async def recreate_on_engine(self) -> None:
        """Delete and recreate the volume directly on its engine, while no task runs."""
        await self.deploy("writes:1", self.NAME, replicas=0)
        for _ in range(20):
            await trio.sleep(0.5)
            group, machine = self.account.group, self.account.home
            is_idle = group and group.stamp and not group.operations
            is_idle = is_idle and machine and machine.is_up
            if is_idle and not any(map(self.account.is_mounted_by, machine.engine.running())):
                self._recreate(machine)
                break
        await self.update()

    async def _lose_and_recover(self) -> None:
        """Lose the volume and start from a copy. Without one, it may stay lost until the end."""
        group = self.account.group
        if (group and group.copies) or self.world.rng.random() < 0.3:
            await self.recreate_on_engine()
            await trio.sleep(2.0)
        group = self.account.group
        if group and group.outdated and group.copies:
            node = group.copies[0].node_id
            await self.request("move", {"Node": node, "Source": node})

    def _recreate(self, machine) -> None:
        self.world.note(machine, "volume made anew")
        for container in list(
            filter(self.account.is_mounted_by, machine.engine.containers.values())
        ):
            machine.engine._handle("DELETE", f"/containers/{container['Id']}", {}, {})
        with self.world.volumes.damaging(machine, self.NAME):
            shutil.rmtree(machine.engine.folder(self.NAME).parent, ignore_errors=True)
            machine.engine.folder(self.NAME).mkdir(parents=True)
            machine.engine.disk.sync_all()

    # Repairs and checks at the end.

    async def find_problem(self) -> str:
        """Redeploy the service and follow the cluster's advice; returns any remaining problem."""
        world = self.world
        if self.spec is None:
            return await self._follow_advice("") if world.newcomer else ""
        answer = await world.call("GET", "/services/store")
        spec = answer.body["Spec"] if answer.ok else {}
        mounts = spec.get("TaskTemplate", {}).get("ContainerSpec", {}).get("Mounts", ())
        if len(mounts) != 1 or not spec["Mode"]["Replicated"]["Replicas"]:
            await self.update()
            return "store is deployed again"
        has_schedule = "schedule" in str(spec["Labels"])
        return await self._follow_advice(mounts[0]["Source"] if has_schedule else "")

    async def _follow_advice(self, scheduled: str) -> str:
        """Act on the problems of all volumes. ``scheduled`` is one whose backups are retried."""
        world = self.world
        groups = await world.call("GET", "/swarmlet/volume-protection")
        left = ""
        for group in groups.body if groups.ok else ():
            for problem in group["Problems"]:
                text = f"{problem['Message']}; {problem['Advice']}"
                await self._follow(text, world.volumes.accounts[group["Names"][0]])
                is_short = "of 2 copies" in text and len(world.machines) == 1
                is_past = " failed: " in text and scheduled not in group["Names"]
                is_past |= bool(world.archivist) and "backup" in text  # who checks that later
                if not (is_short or is_past or text.startswith(("move ", "restore "))):
                    left = f"volume {group['Names'][0]} is not protected: {text}"
        return left

    async def _follow(self, advice: str, account) -> None:
        name, group = account.name, account.group
        if "is down" in advice or group is None:
            return  # it is on its way back
        backup = group.result(OperationKind.BACKUP)
        if re.search(r"its node \S+ was removed|has lost the data|several nodes", advice):
            await self._choose_data(advice, account)
        elif re.search("swarmlet volume backup --(new-repository|anew)", advice):
            self.world.volumes.restic.may_be_made = True
            await self.request("backup", {"NewRepository": True}, name)
        elif "the backup that was due" in advice and backup and backup.failures >= LONG_BACKOFF:
            await self.request("backup", {}, name)
        elif "until the secret" in advice:
            await self.create_password()
        elif "run swarmlet volume restore again" in advice:
            await self.request("restore", {}, name)

    async def _choose_data(self, advice: str, account) -> None:
        """Recover a lost volume from a machine that has all writes, or else as the advice says."""
        world, name, home = self.world, account.name, account.home
        other = world.rng.choice(list(world.machines))
        is_whole = (
            home and name in home.engine.volumes and account.expected <= account.writes_on(home)
        )
        if is_whole and any(copy.node_id == home.node_id for copy in account.group.copies):
            await self.request("restore", {"Repository": name, "Node": home.name}, name)
        elif is_whole:
            await self.choose(home, name)
        elif match := re.search(r"swarmlet volume move \S+ (n\d) --from", advice):
            await self.request("move", {"Node": match[1], "Source": match[1]}, name)
        elif match := re.search(r"several nodes \((n\d)", advice):
            await self.choose(world.machines[match[1]], name)
        elif re.search("from the (latest )?backup", advice) and world.volumes.restic.latest(name):
            chosen = re.search(r"--backup (\w+)", advice)
            await self.request("restore", {"Node": other, "Backup": chosen and chosen[1]}, name)
        else:
            await self.start_empty(name)

    async def choose(self, machine, name: str = NAME) -> None:
        """Make a machine's data the volume's, as ``volume move --from --force`` does."""
        self.world.volumes.accounts[name].chosen = machine
        await self.request(
            "move", {"Node": machine.name, "Source": machine.name, "Force": True}, name
        )

    async def start_empty(self, name: str = NAME) -> None:
        """Give up the volume's data, as ``volume rm -f`` does."""
        world, account = self.world, self.world.volumes.accounts[name]
        world.note(None, "volume rm", name=name)
        await world.call("DELETE", "/services/reader")
        account.on_removal()
        world.volumes.restic.may_be_made = True  # a new volume knows no repository
        answer = await world.call("DELETE", f"/swarmlet/volumes/{name}?force=1")
        world.note(None, "volume rm", answer=answer[:2])

    def check(self) -> None:
        for account in self.world.volumes.accounts.values():
            account.check()
