"""A simulated admin who relies on the cluster's backups while their store misbehaves."""

from contextlib import contextmanager

import trio
from swarmlet.model.volumes.checks import SHARES
from swarmlet.model.volumes.records import OperationKind as Kind
from swarmlet.state.cluster_backups import progress_of

from tests.sim.cluster.keeper import writer_spec
from tests.sim.cluster.store import KINDS, REASONS, VERBS
from tests.sim.cluster.users import encoded

PATH = "/swarmlet/cluster-backups"
PLACE = "s3:https://s3.test/prod"
SECRET = encoded("RESTIC_PASSWORD=of-the-admin\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b")
NIGHTLY = "0 3 * * *"

#: Seconds in which a failed backup is made up: the longest backoff, and the backup itself.
MADE_UP_WITHIN = 1000.0

#: Seconds for which a cluster must leave its repositories alone to count as being at rest.
QUIET_FOR = 45.0


@contextmanager
def misbehaving(store, fault: str, *requests: tuple[str, str]):
    """Let a store do one of ``REASONS`` to some requests, each a verb and a kind of file."""
    store.faults.update(dict.fromkeys(requests, fault))
    try:
        yield
    finally:
        store.faults.clear()


class Archivist:
    """Runs ``store`` and ``spare`` on volumes without settings, and backs the cluster up."""

    def __init__(self, world) -> None:
        self.world = world
        self.ledger = world.volumes.backups
        self.ledger.keeps_by_default = True
        self._restics = (world.volumes.restic, world.volumes.state_restic)
        self._terms: dict[str, str] = {}
        #: The stores that have lost their config, each with that file.
        self._configs: list[tuple] = []

    async def run(self) -> None:
        world, rng, keeper = self.world, self.world.rng, self.world.keeper
        self._terms = {"Schedule": rng.choice((NIGHTLY, "@every 20s", "@every 20s"))}
        if rng.random() < 0.5:
            self._terms["Keep"], self.ledger.keeps_by_default = "2", False
        keeper.spec = writer_spec("store", keeper.NAME, {})
        for spec in (keeper.spec, writer_spec("spare", "other", {})):
            await world.call("POST", "/services/create", spec)
        actions = [self.back_up, self._back_up_volume, self.request_check, self.enable]
        actions += rng.sample((self._regroup, self._restore, self._move, self._take_snapshot), 2)
        faults = rng.sample((self._disturb, self._damage), rng.choice((0, 1, 1, 2, 2)))
        async with trio.open_nursery() as nursery:
            if faults:
                nursery.start_soon(self._repeat, faults, 8.0)
            while not await self.enable():
                await world.pause(2.0)
            await self._repeat(actions, 5.0)

    async def _repeat(self, actions, pause: float) -> None:
        world = self.world
        while True:
            await world.pause(pause)
            world.faults.maybe_set_trap(world.rng.choice(list(world.machines.values())))
            await world.rng.choice(actions)()

    # What the admin does. Nobody waits for the result.

    async def _post(self, action: str, body: dict | None = None) -> bool:
        answer = await self.world.call("POST", f"{PATH}/{action}", body)
        self.world.note(None, f"backup {action}", answer=answer.status if answer.ok else answer[:2])
        return answer.ok

    async def enable(self, **terms: str) -> bool:
        return await self._post("enable", {"Place": PLACE, "Secret": SECRET} | self._terms | terms)

    async def back_up(self) -> bool:
        return await self._post("now?volumes=1")

    async def request_check(self, *, forgets: bool = False) -> bool:
        return await self._post("check", {"ForgetDamaged": forgets})

    async def _back_up_volume(self) -> None:
        await self.world.call("POST", "/swarmlet/volumes/data/backup", {})

    async def _restore(self) -> None:
        await self.world.keeper.request("restore", {})

    async def _move(self) -> None:
        await self.world.keeper._move()

    async def _take_snapshot(self) -> None:
        await self.world.keeper._take_snapshot()

    async def _regroup(self) -> None:
        """Add a volume to the group of ``data``, or take it out."""
        volumes = self.world.rng.choice((("data",), ("data", "logs")))
        await self.world.keeper.deploy("writes:1", *volumes)

    # What the store does.

    async def _disturb(self) -> None:
        rng = self.world.rng
        restic, fault = rng.choice(self._restics), rng.choice(list(REASONS))
        verbs = rng.sample(VERBS, rng.choice((1, 1, 2, len(VERBS))))
        kinds = rng.sample(KINDS, rng.choice((1, 1, 2, len(KINDS))))
        self.world.note(
            None, f"the store {fault}", of=self._title(restic), verbs=verbs, kinds=kinds
        )
        with misbehaving(restic.store, fault, *((v, k) for v in verbs for k in kinds)):
            await trio.sleep(rng.uniform(2, 20))
        self.world.note(None, "the store answers again")

    async def _damage(self) -> None:
        rng = self.world.rng
        restic = rng.choice((*self._restics, self._restics[0]))
        kind = rng.choice(("data", "data", "data", "index", "snapshots", "config"))
        if not (restic.snapshots and restic.store.files[kind]):
            return
        ident = rng.choice(list(restic.store.files[kind]))
        fault = "alters" if kind != "config" and rng.random() < 0.3 else "loses"
        self.world.note(
            None, f"the store {fault}", of=self._title(restic), file=f"{kind}/{ident:.8}"
        )
        if fault == "alters":
            restic.store.alter(ident)
        elif kind == "config":
            self._configs.append((restic.store, restic.store.lose(kind)))
        else:
            restic.store.lose(kind, ident)

    def _title(self, restic) -> str:
        return "volumes" if restic is self.world.volumes.restic else "cluster"

    # Repairs and checks at the end.

    def end_faults(self) -> None:
        """Bring lost configs back."""
        for store, files in self._configs:
            store.files["config"].update(files)

    async def check(self) -> None:
        """Check promises 26 to 28, in a cluster that has settled."""
        await trio.lowlevel.checkpoint()
        await self._eventually(28, "backups cannot be turned on", self._is_nightly)
        if not self._has_altered_files():
            await self._expect(28, self._backup_owed)
        if not any(group.backups for group in self._groups()):
            # Managers that went back to an older state may rely on no repository, and check none.
            await self._eventually(28, "no backup begins", self.back_up)
            await trio.sleep(20.0)
        for _ in range(SHARES):  # each check reads another part of the data
            await self.check_now()
            if not self._has_altered_files(unnamed=True):
                break
        await self.require_damage_named()
        for _ in range(SHARES):
            if self._has_altered_files():
                self._move_altered_files_out()
                await self.check_now()
        await self._expect(26, self._latest_unusable)
        await self._expect(28, self._backup_owed)
        await self._require_rest()
        await self.require_damage_named()
        if await self.problems():
            await self.check_now(forgets=True)
        left = await self.problems()
        await self._require(not left, 27, f"a problem outlasts its remedy: {left}")

    @property
    def _view(self):
        views = (machine.manager.replica.view for machine in self.world._trusted_managers())
        return max(views, key=lambda view: view.index)

    async def _is_nightly(self) -> bool:
        settings = self._view.cluster_backups
        return bool(settings and settings.schedule == NIGHTLY) or await self.enable(
            Schedule=NIGHTLY
        )

    async def _require(self, condition: object, promise: int, text: str) -> None:
        self.world.checks.require(condition, promise, text)
        await trio.lowlevel.checkpoint()  # a broken promise has ended the run, and all managers

    async def _eventually(self, promise: int, text: str, attempt) -> None:
        for _ in range(10):
            if await attempt():
                return
            await trio.sleep(3.0)
        await self._require(False, promise, text)

    async def _expect(self, promise: int, find_problem) -> None:
        with trio.move_on_after(MADE_UP_WITHIN):
            while find_problem():  # noqa: ASYNC110
                await trio.sleep(1.0)
        await self._require(not find_problem(), promise, find_problem())

    async def check_now(self, *, forgets: bool = False) -> None:
        """Check all repositories and wait for that, as ``backup check`` does."""

        async def has_ended() -> bool:
            answer = await self.world.call("GET", PATH)
            return answer.ok and not any(r["IsAwaited"] for r in answer.body["Repositories"])

        await self._eventually(28, "no check begins", lambda: self.request_check(forgets=forgets))
        await self._eventually(28, "a check does not end", has_ended)

    async def problems(self) -> str:
        """What ``status`` says about backups."""
        listed = (await self.world.call("GET", "/swarmlet/problems")).body
        return "; ".join(f"{p['Object']}: {p['Reason']}" for p in listed if "backup" in str(p))

    def _checks(self) -> list[tuple]:
        stored = self._view.repository_checks.values()
        return [(self.ledger.restic_of(check.repository), check) for check in stored]

    def _named_as_altered(self, restic) -> list[str]:
        return [path for own, check in self._checks() if own is restic for path in check.altered]

    def _has_altered_files(self, *, unnamed: bool = False) -> bool:
        return any(
            not (unnamed and ident in str(self._named_as_altered(restic)))
            for restic in self._restics
            for ident in restic.store.altered
        )

    def _move_altered_files_out(self) -> None:
        for restic in self._restics:
            for kind, *_, start in (path.split("/") for path in self._named_as_altered(restic)):
                for ident in [i for i in restic.store.files[kind] if i.startswith(start)]:
                    restic.store.lose(kind, ident)

    async def require_damage_named(self) -> None:
        problems = await self.problems()
        for restic in self._restics:
            checks = [c for own, c in self._checks() if own is restic and c.repository in problems]
            given_up = {i for own, c in self._checks() if own is restic for i in c.given_up}
            for ident in self.ledger.unusable(restic):
                is_named = ident[:8] in given_up or any(check.is_lost(ident) for check in checks)
                text = f"no problem names the unusable backup {ident[:8]}: {problems}"
                await self._require(is_named, 26, text)

    def _groups(self) -> list:
        """The groups that the cluster's backups cover."""
        view = self._view
        return [g for g in view.volumes.ordered() if g.has_data and {"data", "other"} & {*g.names}]

    def _latest_unusable(self) -> str:
        volumes = self.world.volumes
        if progress_of(self._view).backup_id not in volumes.state_restic.restorable():
            return "the latest state is not saved again"
        for group in self._groups():
            if group.backups and group.backups[-1].backup_id not in volumes.restic.restorable():
                return f"the latest backup of {group.id} is not made again"
        return ""

    def _backup_owed(self) -> str:
        progress = progress_of(self._view)
        if progress.error or progress.requested > progress.answered or not progress.saved_at:
            return f"the backup of the state is not made up: {progress}"
        for group in self._groups():
            last = group.result(Kind.BACKUP)
            if group.owed_since or (last and last.failures):
                return f"the backup of {group.id} is not made up: {last}"
        return ""

    async def _require_rest(self) -> None:
        for _ in range(3):  # the state that knows of the last backups may still be saved
            before = self._activity()
            await trio.sleep(QUIET_FOR)
            if self._activity() == before:
                return
        commands = [restic.commands[-8:] for restic in self._restics]
        await self._require(False, 28, f"the cluster does not come to rest: {commands}")

    def _activity(self) -> tuple:
        return self._view.index, *(len(restic.commands) for restic in self._restics)
