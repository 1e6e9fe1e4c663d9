"""Which image replays a backup from before a major upgrade, and when its restore is refused."""

from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes import database_calls
from swarmlet.features.volumes.messages import (
    ImageNeeded,
    RequestRefused,
    error_reply,
    require_success,
)
from swarmlet.features.volumes.node.postgres.moments import LogRestore
from swarmlet.features.volumes.node.postgres.programs import ProgramEnd
from swarmlet.features.volumes.node.postgres.versions import BackupVersions
from swarmlet.features.volumes.node.restic import Backup
from swarmlet.model.volumes.databases import DatabaseAccess
from swarmlet.model.volumes.records import BackupSpec
from swarmlet.model.volumes.requests import FetchVolumes, VolumeReply

from tests.fakes.volumes import with_volumes
from tests.fakes.wal import segment_name

#: By image: its servers, the one in ``PATH`` first.
SERVERS = {"old": ["15"], "new": ["18"], "upgrading": ["18", "15"], "odd": []}

REQUEST = FetchVolumes(names=("data",), attempt=1, backup=BackupSpec(repository="/b"), secret=b"")


async def run(database, program):
    servers = SERVERS[database.image][: None if "find" in program.script else 1]
    return ProgramEnd(0, "".join(f"postgres (PostgreSQL) {major}.2\n" for major in servers))


def backup(**tags):
    return Backup("ab" * 32, 0, ("data",), None, database=(("pgdata", "data/pg"), *tags.items()))


RECORDED = backup(major="15", image="example.org/pg:15@sha256:1")


def versions(chosen, *others, opener="", **fields):
    async def backups():
        return [chosen, *others]

    async def dump(*argv):
        assert argv[-1] == "/data/_data/pg/PG_VERSION"
        return b"15\n"

    request = replace(REQUEST, opener=DatabaseAccess(image=opener) if opener else None, **fields)
    repository = SimpleNamespace(backups=backups, run=dump)
    return BackupVersions(SimpleNamespace(run=run), repository, request, chosen)


@pytest.mark.parametrize(
    ("chosen", "way"),
    [(RECORDED, "with example.org/pg:15@sha256:1"), (backup(), "with an image of PostgreSQL 15")],
)
async def test_live_data_is_not_replaced_by_files_that_its_service_cannot_open(chosen, way):
    with pytest.raises(RequestRefused, match=f"has PostgreSQL 18, .* --as NAME.* {way}"):
        await versions(chosen, opener="new").require_service_opens()


async def test_a_backup_from_before_an_upgrade_is_not_refuted_by_a_verification():
    with pytest.raises(RequestRefused, match="not verified"):
        await versions(RECORDED, opener="new", installs=False).require_service_opens()


@pytest.mark.parametrize("opener", ["", "old", "upgrading", "odd"])
async def test_a_service_that_may_open_the_files_gets_them(opener):
    await versions(RECORDED, opener=opener).require_service_opens()


@pytest.mark.parametrize(
    "backups", [[RECORDED], [backup(), RECORDED, backup(major="18", image="x")]]
)
async def test_the_log_from_before_an_upgrade_needs_the_image_of_that_time(backups):
    with pytest.raises(ImageNeeded) as raised:
        await versions(*backups).reader(DatabaseAccess(image="upgrading"))
    assert raised.value.image == "example.org/pg:15@sha256:1"


async def test_a_backup_that_names_no_image_is_replayed_with_that_of_the_target():
    new = DatabaseAccess(image="new")
    with pytest.raises(ImageNeeded, match=r"image of PostgreSQL 15.* --into"):
        await versions(backup()).reader(new)
    assert (await versions(backup(), opener="old").reader(new)).image == "old"


async def test_a_restore_without_a_service_asks_for_the_image_that_has_written_the_backup():
    repository = mock.AsyncMock(**{"backups.return_value": [RECORDED]})
    restore = LogRestore(None, None, repository, replace(REQUEST, database=DatabaseAccess()))
    with pytest.raises(ImageNeeded) as raised:
        await restore.choose_image(RECORDED)
    assert raised.value.image == "example.org/pg:15@sha256:1"


async def test_without_an_image_a_backup_is_not_given_out_for_a_later_moment(tmp_path):
    (tmp_path / "data/_data").mkdir(parents=True)
    chosen = backup(segment=segment_name(1))
    recovered = await LogRestore(None, None, None, REQUEST).bring_forward(chosen, [], tmp_path)
    assert "commits since that backup are left out" in recovered.warnings[0]
    request = replace(REQUEST, backup=replace(REQUEST.backup, until=1000))
    with pytest.raises(RequestRefused, match="cannot be replayed without its image"):
        await LogRestore(None, None, None, request).bring_forward(chosen, [], tmp_path)


class TestTheLeader:
    async def fetch(self, needed, *, can_pull=True, has_service=True):
        service = (
            replace(with_volumes("db", "data"), registry_auth="login") if has_service else None
        )
        self.pulled = []

        async def pull(wanted):
            self.pulled.append((wanted.spec.template.container.image, wanted.registry_auth))
            if not can_pull:
                raise FailedPrecondition("no such image")
            return DatabaseAccess(image="old")

        async def call(request):
            if request.database is None:
                return VolumeReply(message="without the log")
            if request.database.image == "old":
                return VolumeReply(message=request.database.image)
            return require_success(error_reply(ImageNeeded("the way out", needed)))

        request = replace(REQUEST, database=DatabaseAccess(image="new"))
        return await database_calls.fetch(request, service, pull, call)

    @pytest.mark.parametrize(("image", "login"), [("pg:15", "login"), ("example.org/pg:15", "")])
    async def test_has_that_image_pulled_with_a_login_only_for_the_same_registry(
        self, image, login
    ):
        assert (await self.fetch(image)).message == "old"
        assert self.pulled == [(image, login)]

    async def test_needs_no_service_for_that_image_and_leaves_the_log_out_if_it_is_gone(self):
        assert (await self.fetch("pg:15", has_service=False)).message == "old"
        assert self.pulled == [("pg:15", "")]
        reply = await self.fetch("pg:15", has_service=False, can_pull=False)
        assert reply.message == "without the log"

    async def test_names_the_way_out_if_that_image_is_gone(self):
        with pytest.raises(RequestRefused, match=r"the way out .*pg:15 cannot be pulled"):
            await self.fetch("pg:15", can_pull=False)
