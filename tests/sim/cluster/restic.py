"""A model of restic 0.14 on a faulty store that all machines share, with restic's own messages.

A snapshot needs blobs. A file of the kind ``data``, a pack, holds blobs, and one of the kind
``index`` says which. The model has no cache, no passwords, and no blobs for folders.
"""

import json
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import trio
from swarmlet.api.core.shapes import rfc3339
from swarmlet.features.volumes.node.files import ProgramFailed, ProgramStalled
from swarmlet.runtime import clock
from swarmlet.runtime.clock import SECOND

from tests.sim.cluster.disk import read_image, write_image
from tests.sim.cluster.engine import WRITES, read_writes
from tests.sim.cluster.machine import PROCESS
from tests.sim.cluster.store import KINDS, RequestFailed, Store

EXCLUSIVE = {"tag", "forget", "prune", "rebuild-index"}
LOCK_LAPSES = 1800 * SECOND

#: So many writes of a volume make a blob, which its later backups share.
CHUNK = 4

GARBLED = "load <{}/{:.10}>: invalid data returned"


class Fatal(Exception):
    """restic ends with this last line."""


class Call:
    """One run of restic: its arguments, and what it has printed as errors."""

    def __init__(self, arguments: tuple[str, ...], options: dict) -> None:
        self.words = [argument for argument in arguments if not argument.startswith("--")]
        self._flags = [a[2:].partition("=")[::2] for a in arguments if a.startswith("--")]
        self.options = options
        self.errors = ""

    def flag(self, name: str) -> list[str]:
        return [value for flag, value in self._flags if flag == name]

    def complain(self, line: str) -> None:
        self.errors += f"{line}\n"


class Restic:
    def __init__(self, world) -> None:
        self.world = world
        self.store = Store()
        self.is_silent = self.is_locked = self.has_read_errors = False
        #: Whether creating a repository is expected: at first, and after a user requested one.
        self.may_be_made = True
        #: The names of the commands that have begun.
        self.commands: list[str] = []
        self._vanished_in = 0
        self._is_being_made = False

    # What the simulation knows and does, without a request.

    @property
    def snapshots(self) -> dict[str, dict]:
        return self.store.files["snapshots"]

    def vanish(self) -> None:
        self._vanished_in = self.world.era
        for kind in KINDS:
            self.store.lose(kind)
        for account in self.world.volumes.accounts.values():
            account.on_repository_lost()

    def latest(self, volume: str) -> list[int]:
        """Return the writes in a volume's last backup, as a user finds it with plain restic."""
        listed = list(self.snapshots.values())
        tags = {tag for snapshot in listed for tag in snapshot["tags"]}
        backups = [
            snapshot["writes"].get(volume, [])
            for snapshot in listed
            if f"volume:{volume}" in snapshot["tags"]
            or (f"confirms:{snapshot['id']}" in tags and f"unchecked:{volume}" in snapshot["tags"])
        ]
        return backups[-1] if backups else []

    def restorable(self) -> set[str]:
        """The IDs of the snapshots that a new machine could restore."""
        store, packs = self.store, self.store.intact("data")
        if not store.files["config"] or store.intact("index") != store.files["index"]:
            return set()
        indexed = (pack for index in store.files["index"].values() for pack in index)
        blobs = {blob for pack in indexed for blob in packs.get(pack, ())}
        return {
            i for i, snapshot in store.intact("snapshots").items() if snapshot["blobs"] <= blobs
        }

    def _is_forgotten(self) -> bool:
        """Whether the managers went back to a state from before a volume's first backup."""
        return self.world.era != self._vanished_in and not self.is_known()

    def is_known(self) -> bool:
        """Whether the newest true state has a backup of each volume that gets backups."""
        views = (m.manager.replica.view for m in self.world._trusted_managers())
        newest = max(views, key=lambda view: view.index, default=None)
        groups = [g for g in newest.volumes.ordered() if g.id != "logs"] if newest else []
        return bool(groups) and all(group.backups for group in groups)

    # What all commands share.

    async def run(self, command: str, *arguments: str, **options) -> bytes:
        if "--help" in (command, *arguments):
            return b" --sparse "
        self.commands.append(command)
        call = Call(arguments, options)
        with trio.move_on_after(options["silence"]):
            while self.is_silent:  # noqa: ASYNC110 - in virtual time
                await trio.sleep(1.0)
            try:
                output = await self._run(command, call)
            except RequestFailed as exc:
                call.complain(f"{exc.retries}Fatal: {exc.reason}")
            except Fatal as exc:
                call.complain(f"Fatal: {exc}")
            else:
                options.get("warn", len)(call.errors)
                return output if isinstance(output, bytes) else json.dumps(output).encode()
            ending = "restic ended with status 1"
            raise ProgramFailed(f"{ending}: {call.errors}", 1, call.errors, ending)
        raise ProgramStalled("restic made no progress", -9, call.errors)

    async def _run(self, command: str, call: Call):
        if command == "init":
            return await self._init()
        try:
            await self.store.load("config", "")
        except RequestFailed as exc:
            raise Fatal(f"unable to open config file: Stat: {exc.reason}") from exc
        for key in await self.store.list("keys"):
            await self.store.load("keys", key)
        has_lock = command != "unlock" and not call.flag("no-lock")
        async with self._lock(is_exclusive=command in EXCLUSIVE) if has_lock else nullcontext():
            return await getattr(self, f"_{command.replace('-', '_')}")(call)

    @asynccontextmanager
    async def _lock(self, *, is_exclusive: bool):
        """Hold a lock, which stays in the store if the daemon or its machine dies meanwhile."""
        process, locks = PROCESS.get(), self.store.files["locks"]
        await self.store.list("locks")
        is_in_the_way = any(is_exclusive or lock["is_exclusive"] for lock in locks.values())
        if is_in_the_way or (is_exclusive and self.is_locked):
            raise Fatal("unable to create lock in backend: repository is already locked")
        lock = {"hostname": process.machine.name, "at": clock.wall_clock(), "is_held": True}
        lock["is_exclusive"], ident = is_exclusive, self._new_id()
        try:
            await self.store.save("locks", ident, lock)
            await trio.sleep(0.1)
            if not process.is_alive:
                raise Fatal("killed")
            yield
        finally:
            lock["is_held"] = False
            if process.is_alive and self.store.faults.get(("Remove", "locks")) in {None, "cuts"}:
                locks.pop(ident, None)

    def let_locks_lapse(self) -> None:
        """Make the locks of ended processes old enough to be removed."""
        for lock in self.store.files["locks"].values():
            lock["at"] -= 0 if lock["is_held"] else LOCK_LAPSES

    def _new_id(self) -> str:
        return f"{self.world.rng.getrandbits(256):064x}"

    async def _read(self, kind: str, ident: str):
        content = await self.store.load(kind, ident)
        if ident in self.store.altered:
            raise Fatal(GARBLED.format(kind, ident))
        return content

    async def _index(self) -> dict[str, frozenset]:
        """The blobs of each pack, by the index."""
        parts = [await self._read("index", ident) for ident in await self.store.list("index")]
        return {pack: blobs for part in parts for pack, blobs in part.items()}

    async def _full_id(self, start: str) -> str:
        return next((i for i in await self.store.list("snapshots") if i.startswith(start)), "")

    async def _each_snapshot(self, call: Call, starts: list[str]) -> list[dict]:
        """Some snapshots, without those that cannot be loaded: restic only warns of them."""
        found = []
        for start in starts:
            try:
                found.append(await self._read("snapshots", await self._full_id(start) or start))
            except (RequestFailed, Fatal) as exc:
                subject = (
                    f'Ignoring "{start}"' if call.words else f"could not load snapshot {start:.8}"
                )
                call.complain(f"{getattr(exc, 'retries', '')}{subject}: {exc}")
        return found

    async def _add(self, snapshot: dict) -> str:
        ident = self._new_id()
        await self.store.save("snapshots", ident, snapshot | {"id": ident})
        return ident

    # The commands that write.

    async def _init(self) -> bytes:
        """Write a new key and config, as old versions do whenever they cannot see the config."""
        checks, store = self.world.checks, self.store
        if store.files["config"] and ("Load", "config") not in store.faults:
            raise Fatal("create key in repository failed: repository master key and config exist")
        has_backups = any(store.files[kind] for kind in ("snapshots", "index", "data"))
        checks.require(not has_backups, 25, "restic init makes earlier backups unreadable")
        checks.require(not self._is_being_made, 5, "two nodes make one repository at once")
        checks.require(
            self.may_be_made or self._is_forgotten(), 5, "a vanished repository is made anew"
        )
        self._is_being_made = True
        try:
            await trio.sleep(1.0)
        finally:
            self._is_being_made = False
        checks.require(not store.files["keys"], 25, "a new repository gets the key of another")
        await store.save("keys", self._new_id(), "key")
        await store.save("config", "", {"id": self._new_id()})
        return b""

    async def _unlock(self, call: Call) -> None:
        for ident in await self.store.list("locks"):
            lock = await self.store.load("locks", ident)
            is_dead = lock["hostname"] == PROCESS.get().machine.name and not lock["is_held"]
            if call.flag("remove-all") or is_dead or clock.wall_clock() - lock["at"] > LOCK_LAPSES:
                await self.store.remove("locks", ident)

    async def _backup(self, call: Call) -> dict:
        known = set().union(*(await self._index()).values())
        paths = {name: call.options["cwd"] / name for name in call.words}
        files = {name: path.read_bytes() for name, path in paths.items() if path.is_file()}
        volumes = {Path(name).parts[0]: path for name, path in paths.items() if name not in files}
        is_whole = not (volumes and self.has_read_errors)
        writes = {name: read_writes(path) * is_whole for name, path in volumes.items()}
        blobs = {*files.values(), *call.flag("tag")[: bool(call.flag("stdin"))]}
        blobs |= {tuple(w[n : n + CHUNK]) for w in writes.values() for n in range(0, len(w), CHUNK)}
        # What the index lists is not saved again, whether the store still has it or not.
        if new := frozenset(blobs - known):
            await self.store.save("data", pack := self._new_id(), new)
            await self.store.save("index", self._new_id(), {pack: new})
        given = "".join(call.flag("time"))
        time = f"{given.replace(' ', 'T')}Z" if given else rfc3339(clock.wall_clock())
        contents = {"writes": writes, "files": files, "blobs": blobs, "is_whole": is_whole}
        contents["folders"] = {name: read_image(path) for name, path in volumes.items()}
        ident = await self._add({"time": time, "tags": call.flag("tag"), **contents})
        if not is_whole and 3 not in call.options.get("allowed", ()):
            raise ProgramFailed("restic ended with status 3: input/output error", 3)
        return {"snapshot_id": ident[:8], "total_files_processed": len(files)}

    async def _tag(self, call: Call) -> None:
        for snapshot in await self._each_snapshot(call, call.words):
            tags = call.flag("set")[0].split(",")
            await self._add(snapshot | {"tags": tags, "original": snapshot["id"]})
            await self.store.remove("snapshots", snapshot["id"])

    async def _forget(self, call: Call) -> None:
        for snapshot in await self._each_snapshot(call, call.words):
            self.world.volumes.backups.on_forget(self, snapshot)
            await self.store.remove("snapshots", snapshot["id"])

    async def _prune(self, _call: Call) -> None:
        """Move the blobs that are still needed into one new pack, and remove all others."""
        store, index = self.store, await self._index()
        snapshots = [await self._read("snapshots", i) for i in await store.list("snapshots")]
        needed = frozenset().union(*(snapshot["blobs"] for snapshot in snapshots))
        await self._load_blobs(needed, index)
        packs, parts = await store.list("data"), await store.list("index")
        await store.save("data", pack := self._new_id(), needed)
        await store.save("index", self._new_id(), {pack: needed})
        for kind, idents in (("index", parts), ("data", packs)):
            for ident in idents:
                await store.remove(kind, ident)

    async def _rebuild_index(self, _call: Call) -> None:
        store = self.store
        parts = await store.list("index")
        packs = {pack: await store.load("data", pack) for pack in await store.list("data")}
        await store.save("index", self._new_id(), packs)
        for ident in parts:
            await store.remove("index", ident)

    # The commands that read.

    async def _cat(self, call: Call) -> dict:
        if call.words == ["config"]:
            return await self.store.load("config", "")
        lock = await self.store.load("locks", call.words[1])
        return {"hostname": lock["hostname"], "time": rfc3339(lock["at"])}

    async def _list(self, call: Call) -> bytes:
        return "\n".join(await self.store.list(call.words[0].replace("packs", "data"))).encode()

    async def _snapshots(self, call: Call) -> list[dict]:
        try:
            idents = await self.store.list("snapshots")
        except RequestFailed as exc:
            call.complain(f"{exc.retries}could not load snapshots: {exc.reason}")
            return []
        found = await self._each_snapshot(call, idents)
        return [{key: s.get(key, "") for key in ("id", "time", "tags", "original")} for s in found]

    async def _check(self, call: Call) -> None:
        try:
            await self._find_errors(call, await self._index())
        except Fatal as exc:
            call.complain(f"error: error loading index: {exc}")
            raise Fatal("LoadIndex returned errors") from exc
        except RequestFailed as exc:
            call.complain(f"{exc.retries}error: {exc.reason}")
        if call.errors:
            raise Fatal("repository contains errors")

    async def _find_errors(self, call: Call, index: dict[str, frozenset]) -> None:
        store, known = self.store, set().union(*index.values())
        present = await store.list("data")
        for pack in index:
            if pack not in present:
                call.complain(f"pack {pack}: does not exist")
        for ident in await store.list("snapshots"):
            snapshot = await store.load("snapshots", ident)
            if ident in store.altered:
                call.complain(f"error: {GARBLED.format('snapshot', ident)}")
            elif not snapshot["blobs"] <= known:
                call.complain(
                    f'error for tree {ident:.8}:\n  file "f" blob 7a74 not found in index'
                )
        for subset in call.flag("read-data-subset") or ["1/1"] * len(call.flag("read-data")):
            share, shares = map(int, subset.split("/"))
            for pack in (p for p in present if p in index and int(p[:2], 16) % shares == share - 1):
                await store.load("data", pack)
                if pack in store.altered:
                    call.complain(f"Pack ID does not match, want {pack}, got {pack[::-1]}")

    async def _stats(self, call: Call) -> None:
        known = set().union(*(await self._index()).values())
        if any(not s["blobs"] <= known for s in await self._each_snapshot(call, call.words)):
            raise Fatal("blob <data/7a74f63d> not found")

    async def _find(self, call: Call) -> list[dict]:
        index = await self._index()
        blobs = set().union(*(index[p] for p in index if p.startswith(tuple(call.words))))
        snapshots = await self._each_snapshot(call, call.flag("snapshot"))
        return [{"snapshot": snapshot["id"]} for snapshot in snapshots if snapshot["blobs"] & blobs]

    async def _load_blobs(self, blobs: set, index: dict[str, frozenset]) -> None:
        if not blobs <= set().union(*index.values()):
            raise Fatal("blob <data/7a74f63d> not found")
        for pack in (pack for pack in index if index[pack] & blobs):
            await self.store.load("data", pack)
            if pack in self.store.altered:
                raise Fatal("ciphertext verification failed")

    async def _fetch(self, call: Call) -> dict:
        if not (ident := await self._full_id(call.words[0])):
            raise Fatal("no matching ID found")
        snapshot = await self._read("snapshots", ident)
        await self._load_blobs(snapshot["blobs"], await self._index())
        return snapshot

    async def _ls(self, call: Call) -> bytes:
        """List no file: the model has no times at which they changed."""
        await self._fetch(call)
        return b""

    async def _dump(self, call: Call) -> bytes:
        return (await self._fetch(call))["files"][call.words[1].lstrip("/")]

    async def _restore(self, call: Call) -> None:
        snapshot = await self._fetch(call)
        self.world.checks.require(snapshot["is_whole"], 5, "a backup that failed is restored")
        for name, writes in snapshot["writes"].items():
            if f"/{name}" not in call.flag("exclude"):
                (folder := Path(call.flag("target")[0], name, "_data")).mkdir(parents=True)
                write_image(folder, snapshot["folders"][name])
                (folder / WRITES).write_text("".join(f"{n}\n" for n in writes))
