"""A model of a restic repository that all machines share, with its failure modes."""

import json
from itertools import count
from pathlib import Path

import trio
from swarmlet.api.core.shapes import rfc3339
from swarmlet.features.volumes.node.files import ProgramFailed
from swarmlet.runtime import clock

from tests.sim.cluster.engine import WRITES, read_writes

NO_CONFIG = "Fatal: unable to open config file: stat config: no such file or directory"


class Restic:
    def __init__(self, world) -> None:
        self.world = world
        #: By identifier: what ``restic snapshots`` lists, with the writes of each volume.
        self.snapshots: dict[str, dict] | None = None
        self.is_silent = self.is_locked = self.has_read_errors = False
        #: Whether creating a repository is expected: at first, and after a user requested one.
        self.may_be_made = True
        self._id = ""
        self._vanished_in = 0
        self._is_being_made = False
        self._numbers = count(1)

    def vanish(self) -> None:
        self.snapshots, self._vanished_in = None, self.world.era
        for account in self.world.volumes.accounts.values():
            account.on_repository_lost()

    def latest(self, volume: str) -> list[int]:
        """Return the writes in a volume's last backup, as a user finds it with plain restic."""
        listed = list((self.snapshots or {}).values())
        tags = {tag for snapshot in listed for tag in snapshot["tags"]}
        backups = [
            snapshot["writes"].get(volume, [])
            for snapshot in listed
            if f"volume:{volume}" in snapshot["tags"]
            or (f"confirms:{snapshot['id']}" in tags and f"unchecked:{volume}" in snapshot["tags"])
        ]
        return backups[-1] if backups else []

    async def run(self, command: str, *arguments: str, **options) -> bytes:
        with trio.move_on_after(options["silence"]) as watchdog:
            while self.is_silent:  # noqa: ASYNC110 - in virtual time
                await trio.sleep(1.0)
        if watchdog.cancelled_caught:
            raise ProgramFailed("restic made no progress", -9)
        if "--help" in arguments:
            return b" --sparse "
        if command == "init":
            return await self._init()
        if self.snapshots is None:
            raise ProgramFailed("restic ended with status 1", 1, NO_CONFIG)
        if command in {"tag", "forget"} and self.is_locked:
            raise ProgramFailed(
                "restic ended with status 1: repository is already locked", 1, "already locked"
            )
        words = [argument for argument in arguments if not argument.startswith("--")]
        flags = [argument[2:].partition("=")[::2] for argument in arguments if argument[:2] == "--"]
        return json.dumps(getattr(self, f"_{command}")(words, flags, options)).encode()

    async def _init(self) -> bytes:
        checks = self.world.checks
        checks.require(not self._is_being_made, 5, "two nodes make one repository at once")
        checks.require(
            self.may_be_made or self._is_forgotten(), 5, "a vanished repository is made anew"
        )
        self._is_being_made = True
        try:
            await trio.sleep(1.0)
        finally:
            self._is_being_made = False
        self.snapshots, self._id = {}, str(next(self._numbers))
        return b""

    def _is_forgotten(self) -> bool:
        """Whether the managers went back to a state from before a volume's first backup."""
        return self.world.era != self._vanished_in and not self.is_known()

    def is_known(self) -> bool:
        """Whether the newest true state has a backup of each volume that gets backups."""
        views = (m.manager.replica.view for m in self.world._trusted_managers())
        newest = max(views, key=lambda view: view.index, default=None)
        groups = [g for g in newest.volumes.ordered() if g.id != "logs"] if newest else []
        return bool(groups) and all(group.backups for group in groups)

    def _cat(self, *_) -> dict:
        return {"id": self._id}

    def _check(self, *_) -> None:
        """Find nothing: this model loses no files."""

    def _prune(self, *_) -> None:
        """Do nothing: a snapshot of this model has its data itself."""

    def _list(self, *_) -> None:
        """List nothing."""

    def _unlock(self, *_) -> None:
        """Do nothing: this model's locks belong to other hosts, so they stay."""

    def _snapshots(self, *_) -> list[dict]:
        return list(self.snapshots.values())

    def _add(self, snapshot: dict) -> str:
        ident = f"{next(self._numbers):08d}".ljust(64, "0")
        self.snapshots[ident] = snapshot | {"id": ident}
        return ident

    def _backup(self, folders: list[str], flags: list, options: dict) -> dict:
        is_whole = not (folders and self.has_read_errors)
        writes = {Path(f).parts[0]: read_writes(options["cwd"] / f) * is_whole for f in folders}
        tags = [value for name, value in flags if name == "tag"]
        given = dict(flags).get("time")
        time = f"{given.replace(' ', 'T')}Z" if given else rfc3339(clock.wall_clock())
        ident = self._add({"time": time, "tags": tags, "writes": writes, "is_whole": is_whole})
        if not is_whole and 3 not in options.get("allowed", ()):
            raise ProgramFailed("restic ended with status 3: input/output error", 3)
        return {"snapshot_id": ident}

    def _tag(self, idents: list[str], flags: list, _options: dict) -> None:
        if snapshot := self.snapshots.pop(idents[0], None):
            self._add(snapshot | {"tags": dict(flags)["set"].split(","), "original": idents[0]})

    def _forget(self, idents: list[str], *_) -> None:
        for ident in idents:
            self.snapshots.pop(ident, None)

    def _restore(self, idents: list[str], flags: list, _options: dict) -> None:
        if (snapshot := self.snapshots.get(idents[0])) is None:
            raise ProgramFailed("restic ended with status 1: no matching ID found", 1)
        self.world.checks.require(snapshot["is_whole"], 5, "a backup that failed is restored")
        for name, writes in snapshot["writes"].items():
            if ("exclude", f"/{name}") not in flags:
                (folder := Path(dict(flags)["target"], name, "_data")).mkdir(parents=True)
                (folder / WRITES).write_text("".join(f"{n}\n" for n in writes))


class StateRestic(Restic):
    """The repository of the cluster's states, whose snapshots hold files."""

    def __init__(self, world) -> None:
        super().__init__(world)
        self._files: dict[str, dict[str, bytes]] = {}

    async def run(self, command: str, *arguments: str, **options) -> bytes:
        if command != "dump":
            return await super().run(command, *arguments, **options)
        *_, ident, path = arguments
        return self._files[ident][path.lstrip("/")]

    def _backup(self, folders: list[str], flags: list, options: dict) -> dict:
        summary = super()._backup([], flags, options)
        files = {name: (options["cwd"] / name).read_bytes() for name in folders}
        self._files[summary["snapshot_id"]] = files
        return summary | {"total_files_processed": len(files)}
