"""The commands of backups and verifications, in the real shells that images have."""

import shutil
import subprocess
from contextlib import asynccontextmanager
from itertools import count
from unittest import mock

import pytest
import trio
from swarmlet.errors import FailedPrecondition
from swarmlet.features.volumes.messages import RequestRefused
from swarmlet.features.volumes.node import commands, files, verification
from swarmlet.model.volumes import requests as rpc
from swarmlet.model.volumes.records import BackupSpec

from tests.needs import needs
from tests.unit.features.volumes.test_server import FolderEngine, server_of

pytestmark = needs("busybox", "dash")

#: The programs of each image, besides TOOLS.
IMAGES = {
    "alpine": {"sh": "busybox"},
    "debian": {"sh": "dash", "bash": "bash"},
    "only dash": {"sh": "dash"},
}

TOOLS = ("cat", "grep", "head", "ls", "mkdir", "rm", "sleep", "yes")

#: It notes its start and its end, and runs until the file ``go`` exists.
SLOW_DUMP = "echo begin >>log; until [ -e go ]; do sleep 0.02; done; echo end >>log"


class ShellEngine(FolderEngine):
    """A fake engine with two containers on the volume, whose commands are real processes."""

    def __init__(self, root, image):
        super().__init__(root)
        self.users = [{"Id": name, "State": "running"} for name in ("c", "other")]
        self.execs = {}
        self.waits = 0
        (root / "bin").mkdir()
        programs = {name: name for name in TOOLS} | IMAGES[image]
        for name, program in programs.items():
            (root / "bin" / name).symlink_to(shutil.which(program))

    async def execute(self, container, argv):
        start = {"cwd": self.folder(), "env": {"PATH": str(self.root / "bin")}}
        process = await trio.lowlevel.open_process(argv, stderr=subprocess.DEVNULL, **start)
        self.execs[ident := str(len(self.execs))] = (container, process)
        return ident

    create_exec = execute

    @asynccontextmanager
    async def start_attached(self, _ident):
        sending, receiving = trio.open_memory_channel(0)
        with receiving:
            sending.close()
            yield receiving

    async def inspect(self, container):
        idents = [ident for ident, (owner, _) in self.execs.items() if owner == container]
        return {"ExecIDs": idents or None}

    async def inspect_exec(self, ident):
        _, process = self.execs[ident]
        config = {"entrypoint": process.args[0], "arguments": list(process.args[1:])}
        return {"Running": process.poll() is None, "ProcessConfig": config}

    async def wait_exit_code(self, ident, seconds):
        self.waits += 1
        with trio.move_on_after(seconds):
            return await self.execs[ident][1].wait()
        return None


class Node:
    def __init__(self, root, image):
        self.engine = ShellEngine(root / "node", image)
        self.server = server_of(self.engine)
        self.root = root
        self._attempts = count(1)

    async def back_up(self, command, container="c"):
        attempt = next(self._attempts)
        spec = BackupSpec(repository=f"{self.root}/{attempt}.tar", pause=False, command=command)
        fields = {"secret": b"", "container": container, "max_pause": 60, "backup": spec}
        return await self.server.handle(
            rpc.BackUpVolumes(names=("data",), attempt=attempt, **fields)
        )

    async def verify(self, command):
        runner = verification.VerificationRunner(self.engine, None)
        with mock.patch.object(verification.convert, "parse_container") as parse:
            parse.return_value.check = None
            return (await runner.check("c", command)).message

    async def until_waits(self, number):
        while self.engine.waits < number:  # noqa: ASYNC110
            await trio.sleep(0.01)

    def log(self):
        return (self.engine.folder() / "log").read_text().split()

    def let_dumps_end(self):
        (self.engine.folder() / "go").touch()


@pytest.fixture
async def node(request, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "flush", mock.AsyncMock())  # it would flush the whole machine
    monkeypatch.setattr(verification, "START_TIME", 5.0)
    node = Node(tmp_path, getattr(request, "param", "debian"))
    await node.engine.create_volume("data", {})
    yield node
    node.let_dumps_end()
    for _, process in node.engine.execs.values():
        await process.wait()


@pytest.fixture
def without_probes(monkeypatch):
    """The shell is chosen without asking, so that the engine's execs are only the dumps."""

    async def probe(argv):
        return 0 if argv[-1].startswith("bash") else 1

    choose = commands.choose_shell
    monkeypatch.setattr(commands, "choose_shell", lambda command, _: choose(command, probe))


usual_images = pytest.mark.parametrize("node", ["alpine", "debian"], indirect=True)


@usual_images
@pytest.mark.parametrize(
    "command",
    [
        "no_dump | cat >dump",
        "no_dump | grep -v noise | cat >dump",
        "no_dump | cat >new && echo renamed",
        "echo lock; no_dump",
        "set -e; no_dump; echo done",
        "echo lock; exit 113",
    ],
)
async def test_a_command_whose_last_part_fails_saves_nothing(node, command):
    with pytest.raises(FailedPrecondition, match="the command before the backup ended with status"):
        await node.back_up(command)
    assert not list(node.root.glob("*.tar"))


@usual_images
@pytest.mark.parametrize(
    "dump",
    [
        "no_dump >dump",
        "no_dump | cat >dump",
        "for db in a b; do [ $db = b ] >$db; done",
        "rows=$(no_dump)",
        "rm old.sql; no_dump",
        "rm old.sql || true; no_dump",
        "if rm old.sql; then :; fi; no_dump",
        "trap 'echo bye' EXIT; no_dump",
    ],
)
async def test_a_backup_command_runs_on_after_a_failed_part_and_the_backup_is_marked_as_failed(
    node, dump
):
    reply = await node.back_up(f"echo lock >log; {dump}\necho unlock >>log; exit 0")
    assert (node.log(), reply.has_failed_part) == (["lock", "unlock"], True)
    assert list(node.root.glob("*.tar"))


@usual_images
@pytest.mark.parametrize(
    "before",
    [
        "no_cleanup || true;",
        "rm old.sql;",
        "mkdir dumps; mkdir dumps; rm old.sql\n",
        "rm old.sql; [ $? = 1 ] &&",
        "yes | grep -q y &&",
        "yes | head -n 1;",
        "ls *.sql 2>&1 | cat &&",
        "ls dump ||",
        "echo new | grep old | cat;",
    ],
)
async def test_a_step_that_fails_in_a_working_command_does_not_fail_the_backup(node, before):
    reply = await node.back_up(f"{before} echo rows | cat >log")
    assert (node.log(), reply.has_failed_part) == (["rows"], False)


@usual_images
@pytest.mark.parametrize(
    "command",
    ["{ no_dump; echo; } | cat", "for db in a b; do [ $db = b ]; done | cat", "no_dump | head"],
)
async def test_a_backup_command_whose_pipe_can_hide_a_failure_gets_a_warning(node, command):
    assert (await node.back_up(command)).warnings


@usual_images
async def test_the_exit_trap_of_a_backup_command_runs_when_the_command_fails(node):
    with pytest.raises(FailedPrecondition, match="status 127"):
        await node.back_up("trap 'echo unlock >>log' EXIT; echo lock >log; no_dump | cat")
    assert node.log() == ["lock", "unlock"]


async def test_a_command_that_was_written_for_dash_prints_the_same_in_bash(node):
    await node.back_up(r"echo -n 'a\tb' {c,d} | cat >log")
    assert (node.engine.folder() / "log").read_text() == "a\tb {c,d}"


@pytest.mark.parametrize("node", ["only dash"], indirect=True)
async def test_a_pipe_that_no_shell_of_the_image_can_check_gets_a_warning(node):
    assert (await node.back_up("true && true\n")).warnings == ()
    assert "semicolon" in (await node.back_up("no_dump; echo unlock >log")).warnings[0]
    assert node.log() == ["unlock"]
    assert "before a pipe" in (await node.back_up("no_dump | cat")).warnings[0]
    assert "before a pipe" in await node.verify("no_query | cat")


@pytest.mark.parametrize(
    ("command", "is_warned"),
    [
        ("sh -c 'no_dump | cat'", True),
        ("sh -c 'echo rows' | cat", False),
        ("sh -c 'false || true' | cat", False),
        ("bash -o pipefail -c 'echo rows | cat'", False),
        ("echo -c 'a | b'", False),
    ],
)
async def test_a_backup_command_with_a_pipe_in_a_nested_shell_gets_a_warning(
    node, command, is_warned
):
    assert ("inner shell" in "".join((await node.back_up(command)).warnings)) is is_warned


@pytest.mark.usefixtures("without_probes")
@pytest.mark.parametrize("after", ["a new leader", "a new daemon", "another replica"])
async def test_a_dump_waits_for_the_one_that_an_abandoned_backup_has_left_running(node, after):
    async with trio.open_nursery() as abandoned:
        abandoned.start_soon(node.back_up, SLOW_DUMP)
        await node.until_waits(1)
        abandoned.cancel_scope.cancel()
    if after == "a new daemon":
        node.server = server_of(node.engine)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.back_up, SLOW_DUMP, "other" if after == "another replica" else "c")
        await node.until_waits(2)
        assert len(node.engine.execs) == 1
        node.let_dumps_end()
    assert node.log() == ["begin", "end", "begin", "end"]


@pytest.mark.usefixtures("without_probes")
async def test_a_dump_that_hangs_fails_later_backups_at_once_until_it_has_ended(node, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(commands, "COMMAND_TIMEOUT", 0.0)
        with pytest.raises(FailedPrecondition, match="did not end within an hour"):
            await node.back_up(SLOW_DUMP)
    with pytest.raises(FailedPrecondition, match="an earlier backup still runs"):
        await node.back_up(SLOW_DUMP)
    assert (len(node.engine.execs), node.engine.waits) == (1, 1)
    node.let_dumps_end()
    await node.engine.wait_exit_code("0", 60)
    await node.back_up(SLOW_DUMP)


async def test_a_users_own_exec_does_not_hold_up_a_backup(node):
    await node.engine.execute("c", ("sh", "-c", SLOW_DUMP))
    await node.back_up("true")


@usual_images
@pytest.mark.parametrize("command", ["no_dump | cat", "yes | head -n 0; false"])
async def test_a_verification_fails_if_its_last_part_or_pipe_does(node, command, monkeypatch):
    monkeypatch.setattr(verification, "START_TIME", 0.0)
    monkeypatch.setattr(node.engine, "wait_exit_code", lambda i, _: node.engine.execs[i][1].wait())
    with pytest.raises(FailedPrecondition, match="the command ended with status"):
        await node.verify(command)


@usual_images
async def test_a_verification_may_stop_reading_a_pipe_when_it_has_its_answer(node):
    assert "the service passed the command" in await node.verify("yes | head -n 0")


@usual_images
async def test_a_verification_passes_if_its_last_command_does_and_mentions_an_earlier_failure(node):
    assert "a part before its last one has failed" in await node.verify("no_setup; true")


async def test_a_service_without_a_health_check_or_a_command_does_not_pass_a_verification(node):
    with pytest.raises(RequestRefused, match="the service has no health check"):
        await node.verify("")


async def test_a_verification_says_that_the_service_has_ended_and_not_that_its_command_fails(node):
    state = {"Status": "exited", "ExitCode": 137, "OOMKilled": True}
    node.engine.inspect = mock.AsyncMock(return_value={"Id": "c", "State": state})
    with pytest.raises(FailedPrecondition, match="ended on it with status 137, out of memory"):
        await verification.VerificationRunner(node.engine, None).check("c", "exit 1")
