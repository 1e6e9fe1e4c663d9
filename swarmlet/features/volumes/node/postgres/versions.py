"""Decides which image can replay the log of a backup, and whether its service could open it.

Only the major version of PostgreSQL that has written a data folder can read it.
"""

import posixpath
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

from msgspec.structs import replace

from swarmlet.agent.core.major_versions import LIST_SERVERS, versions_in
from swarmlet.errors import EngineError
from swarmlet.features.volumes.messages import ImageNeeded, RequestRefused
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres import log_repository
from swarmlet.features.volumes.node.postgres.programs import Program, ProgramRunner
from swarmlet.features.volumes.node.restic import Backup, Repository
from swarmlet.model.volumes import choice
from swarmlet.model.volumes.databases import DatabaseAccess, inner_path, volume_of
from swarmlet.model.volumes.requests import FetchVolumes

_NOBODY: Final = (65534, 65534)


class BackupVersions:
    """Compares a backup of a database with images. Methods raise SwarmletError or OSError.

    A version that cannot be found out refuses nothing: the replay or the service then says why.
    """

    def __init__(
        self, runner: ProgramRunner, repository: Repository, request: FetchVolumes, backup: Backup
    ) -> None:
        self._runner = runner
        self._repository = repository
        self._request = request
        self._backup = backup
        self._major = dict(backup.database).get("major", "")
        self._of_images: dict[str, str] = {}

    async def require_service_opens(self) -> None:
        """Refuse to replace a service's data with files on which it would not start."""
        opener = self._request.opener
        if opener is None or await self._fits(opener):
            return
        if self._major in await self._servers(opener, LIST_SERVERS):
            return  # an image that upgrades in place has the older server too
        if self._request.installs:
            image = await self.recorded_image() or f"an image of PostgreSQL {self._major}"
            way = (
                "nothing was changed; to restore it beside the present data, add --as NAME; to go "
                f"back to it, first deploy the service with {image} and with no replica"
            )
        else:  # it must not count as a bad backup
            way = "it can be restored with --as NAME, but not verified with this service"
        raise RequestRefused(f"{self._mismatch(opener)}, which cannot open it; {way}")

    async def reader(self, database: DatabaseAccess) -> DatabaseAccess:
        """``database``, or else the target's service, if its image can replay the backup's log.

        Raises ImageNeeded if neither can.
        """
        for candidate in filter(None, (database, self._request.opener)):
            if await self._fits(candidate):
                return replace(database, image=candidate.image, runtime=candidate.runtime)
        raise ImageNeeded(
            f"{self._mismatch(database)}, which cannot replay its log; deploy a service with an "
            f"image of PostgreSQL {self._major}, the setting database: postgres, a new volume and "
            "no replica, and restore --into that volume; or for the backup without later commits, "
            f"use --backup {self._backup.id[:8]} --as NAME",
            await self.recorded_image(),
        )

    def _mismatch(self, database: DatabaseAccess) -> str:
        return (
            f"backup {choice.title_of(self._backup.listed)} is of PostgreSQL {self._major}, but "
            f"the service's image has PostgreSQL {self._of_images[database.image]}"
        )

    async def _fits(self, database: DatabaseAccess) -> bool:
        self._major = self._major or await self._read_major()
        if not self._major:
            return True
        if database.image not in self._of_images:
            found = await self._servers(database, "postgres --version")
            self._of_images[database.image] = min(found, default="")
        return self._of_images[database.image] in {"", self._major}

    async def _read_major(self) -> str:
        """The version of a backup that has no tag for it, as those of release 0.6."""
        path = log_repository.database_path(self._backup)
        file = posixpath.join("/", volume_of(path), "_data", inner_path(path), "PG_VERSION")
        with suppress(files.ProgramFailed):  # the download explains a damaged backup
            text = await self._repository.run("dump", "--no-lock", self._backup.id, file)
            return log_repository.parse_major(text.decode(errors="replace"))
        return ""

    async def _servers(self, database: DatabaseAccess, script: str) -> frozenset[str]:
        """The major versions that a script prints in an image."""
        program = Program(
            name=f"swarmlet-version-{self._request.attempt}-{self._request.names[0]}",
            script=script,
            arguments=(),
            variables={},
            writable={},
            readable={},
            owner=_NOBODY,
        )
        with suppress(EngineError):  # a backup without its log needs no image that starts
            end = await self._runner.run(database, program)
            return versions_in(end.output)
        return frozenset()

    async def recorded_image(self) -> str:
        """The image that has written the backup, or another one of the same database's version."""
        volume = log_repository.database_volume([self._backup])
        for backup in (self._backup, *reversed(await self._repository.backups())):
            tags = dict(backup.database)
            is_alike = log_repository.database_volume([backup]) == volume
            if is_alike and tags.get("major") == self._major and tags.get("image"):
                return unquote(tags["image"])
        return ""
