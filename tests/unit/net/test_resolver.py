"""The resolver's process and its supervisor, with replaced and damaged tables and kills."""

import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.errors import DiskFailed
from swarmlet.model.forwarding import ForwardingTables
from swarmlet.net.detached import files as process_files
from swarmlet.net.detached import supervisor as process_supervisor
from swarmlet.net.detached.files import ProcessRecord
from swarmlet.net.detached.process import READY
from swarmlet.net.dns import files
from swarmlet.net.dns import main as resolver
from swarmlet.net.dns import supervisor as dns_supervisor
from swarmlet.net.dns.files import RECORD, TABLE, BadNameTable, NameTable
from swarmlet.net.dns.supervisor import ResolverSupervisor
from swarmlet.runtime import fallback, setbacks

from tests.needs import needs
from tests.ports import free_port
from tests.small_disk import FAULTS, small_disk
from tests.unit.net import dns_lab
from tests.unit.net.clusters import large_service, replicas
from tests.unit.net.dns_lab import addresses, ask_udp, query, records, table
from tests.waiting import PATIENCE, eventually, eventually_async


async def backends(port: int, *, patience: float = PATIENCE) -> int:
    """How many tasks ``tasks.web`` has; -1 if nobody answers."""
    try:
        with trio.move_on_after(patience):
            return len(addresses(await ask_udp(query("tasks.web."), port)))
    except OSError:
        pass
    return -1


async def until_backends(count: int, port: int) -> None:
    async def reached() -> bool:
        # A query to a process that is being killed is lost, so retry as clients do.
        return await backends(port, patience=0.5) == count

    await eventually_async(reached, what=f"{count} backends")


def with_backends(count: int, port: int) -> NameTable:
    return table(port, tables=records(backends=count))


# --- files --------------------------------------------------------------------------------------


def test_a_name_table_survives_encoding_and_decoding():
    whole = table(53, nameservers={"t1": ("192.0.2.53",)})
    assert files.decode_table(files.encode_table(whole)) == whole


@given(st.data())
def test_a_damaged_name_table_is_always_rejected(data):
    good = files.encode_table(with_backends(2, 53))
    at = data.draw(st.integers(0, len(good) - 1))
    bad = bytearray(good)
    bad[at] ^= data.draw(st.integers(1, 255))
    with pytest.raises(BadNameTable):
        files.decode_table(bytes(bad))
    with pytest.raises(BadNameTable):
        files.decode_table(good[:at])


@given(st.binary(max_size=100))
def test_random_bytes_are_rejected_as_a_name_table(raw):
    with pytest.raises(BadNameTable):
        files.decode_table(raw)


def test_a_name_table_of_another_format_is_rejected_with_its_format_number():
    with pytest.raises(BadNameTable, match="format 9"):
        files.decode_table(b"\x09" + files.encode_table(with_backends(1, 53))[1:])


def test_a_table_file_is_readable_only_by_its_owner(tmp_path):
    process_files.replace(tmp_path / "new" / "file", b"x")
    assert (tmp_path / "new" / "file").stat().st_mode & 0o777 == 0o600
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o700
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["file"]


def test_a_process_record_is_valid_only_while_that_process_runs(tmp_path):
    file = tmp_path / RECORD
    assert process_files.read_record(file) is None
    own = process_files.this_process("1")
    file.write_bytes(process_files.encode_record(own))
    assert process_files.read_record(file) == own
    for other in (
        msgspec.structs.replace(own, started=own.started + 1),
        msgspec.structs.replace(own, boot="another boot"),
        msgspec.structs.replace(own, pid=2**22 + 1),
    ):
        file.write_bytes(process_files.encode_record(other))
        assert process_files.read_record(file) is None
    file.write_bytes(b"{")
    assert process_files.read_record(file) is None


# --- the process --------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def process(directory: Path, *more: str) -> AsyncIterator[trio.Process]:
    """A resolver that listens, as a child of ours."""
    read_end, write_end = os.pipe()
    command = [sys.executable, "-m", "swarmlet.net.resolver", "--table", str(directory / TABLE)]
    command += ["--ready-fd", str(write_end), *more]
    with (directory / "log").open("ab") as log:
        running = await trio.lowlevel.open_process(
            command, pass_fds=(write_end,), stderr=log, stdin=subprocess.DEVNULL
        )
    os.close(write_end)
    try:
        async with trio.lowlevel.FdStream(read_end) as ready:
            with trio.fail_after(PATIENCE):
                assert await ready.receive_some() == READY, (directory / "log").read_text()
        yield running
    finally:
        with trio.CancelScope(shield=True):
            running.kill()
            await running.wait()


def write(directory: Path, data: NameTable | bytes) -> None:
    raw = data if isinstance(data, bytes) else files.encode_table(data)
    process_files.replace(directory / TABLE, raw)


def test_a_large_table_is_read_back():
    large = NameTable(tables=large_service(4000, nodes=3), listen=("10.1.0.1",))
    raw = files.encode_table(large)
    assert len(large.tables.tasks) > files.MANY_TASKS
    assert files.decode_table(raw) == large


async def test_the_resolver_reloads_a_large_table(tmp_path):
    port = free_port()
    write(tmp_path, with_backends(1, port))
    async with process(tmp_path):
        assert await backends(port) == 1
        table = with_backends(2, port)
        tables = replace(table.tables, tasks=table.tables.tasks | replicas(4000, [1], "other"))
        write(tmp_path, replace(table, tables=tables))
        await until_backends(2, port)


async def test_the_resolver_reloads_its_table_and_keeps_the_last_valid_one(tmp_path):
    port = free_port()
    write(tmp_path, with_backends(1, port))
    async with process(tmp_path):
        assert await backends(port) == 1
        write(tmp_path, with_backends(2, port))
        await until_backends(2, port)
        for bad in (b"", b"\x09abc", files.encode_table(with_backends(4, port))[:-1]):
            seen = (tmp_path / "log").read_text().count("table-not-read")
            write(tmp_path, bad)
            await eventually(
                lambda seen=seen: (tmp_path / "log").read_text().count("table-not-read") > seen
            )
            assert await backends(port) == 2
        (tmp_path / TABLE).unlink()
        assert await backends(port) == 2
        write(tmp_path, with_backends(3, port))
        await until_backends(3, port)


async def test_the_resolver_exits_on_sigterm_and_deletes_its_pid_file(tmp_path):
    write(tmp_path, with_backends(1, free_port()))
    async with process(tmp_path, "--record", str(tmp_path / RECORD)) as running:
        record = process_files.read_record(tmp_path / RECORD)
        assert record is not None
        assert record.pid == running.pid
        running.send_signal(signal.SIGHUP)  # must be ignored
        running.terminate()
        with trio.fail_after(PATIENCE):
            assert await running.wait() == 0
    assert not (tmp_path / RECORD).exists()


async def test_a_replaced_resolver_exits_without_losing_a_query(tmp_path):
    port = free_port()
    write(tmp_path, with_backends(1, port))
    record = ("--record", str(tmp_path / RECORD))
    async with process(tmp_path, *record) as first, process(tmp_path, *record) as second:
        with trio.fail_after(PATIENCE):
            while first.returncode is None:
                assert await backends(port) == 1
                first.poll()
        assert await backends(port) == 1
        assert second.poll() is None


@pytest.mark.real  # not every kernel can do it
async def test_the_resolver_gets_a_signal_whenever_its_table_file_is_replaced(tmp_path):
    with resolver._directory_changes(tmp_path) as changes, trio.fail_after(PATIENCE):
        if changes is None:
            pytest.skip("needs a kernel with F_NOTIFY")
        for data in (b"first", b"second"):
            write(tmp_path, data)
            assert await anext(changes) == signal.SIGIO


async def test_the_resolver_exits_if_no_table_appears(tmp_path, monkeypatch):
    monkeypatch.setattr(resolver, "TABLE_TIMEOUT", 0.01)
    options = resolver.parse_args(["--table", str(tmp_path / TABLE)])
    assert await resolver._run(options) == 1


# --- the supervisor -----------------------------------------------------------------------------


@pytest.fixture
def directory(tmp_path):
    """The resolver's directory. The resolver outlives its supervisor, so it is killed here."""
    yield tmp_path
    (tmp_path / TABLE).unlink(missing_ok=True)
    if (record := process_files.read_record(tmp_path / RECORD)) is not None:
        os.kill(record.pid, signal.SIGKILL)
    (tmp_path / RECORD).unlink(missing_ok=True)  # makes any other resolver exit


@contextlib.asynccontextmanager
async def supervised(
    directory: Path, port: int = 0, *, version: str = "1", extra: tuple[str, ...] = ()
) -> AsyncIterator[ResolverSupervisor]:
    """A running supervisor. Leaving the block cancels it, like the end of the daemon."""
    port = port or free_port()
    supervisor = ResolverSupervisor(directory, version=version, port=port, extra=extra)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(supervisor.run)
        yield supervisor
        nursery.cancel_scope.cancel()


async def running(supervisor: ResolverSupervisor, *, but: int = 0) -> ProcessRecord:
    """Wait for a running resolver whose process id is not ``but``; return its record."""

    def other() -> ProcessRecord | None:
        record = process_files.read_record(supervisor.record)
        return record if record is not None and record.pid != but else None

    return await eventually(other)


async def publish(supervisor: ResolverSupervisor, count: int) -> None:
    await supervisor.publish(records(backends=count), [dns_lab.GATEWAY], {"t1": ["192.0.2.53"]})


def alive(record: ProcessRecord) -> bool:
    return Path(f"/proc/{record.pid}/fd/0").exists()


async def test_first_table_starts_a_resolver(directory):
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await publish(supervisor, 2)
        record = await running(supervisor)
        assert await backends(port) == 2
        assert os.getsid(record.pid) not in (os.getsid(0), os.getpid())
        await publish(supervisor, 3)
        await until_backends(3, port)


async def test_the_resolver_outlives_its_supervisor_and_the_next_one_adopts_it(directory):
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
    assert await backends(port) == 2
    async with supervised(directory, port) as supervisor:
        assert await running(supervisor) == first
        await publish(supervisor, 3)
        await until_backends(3, port)


async def test_killed_resolver_is_started_again(directory):
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
        os.kill(first.pid, signal.SIGKILL)
        await until_backends(2, port)
        assert (await running(supervisor, but=first.pid)).pid != first.pid


async def test_resolver_that_keeps_dying_is_a_problem_although_it_answers_again(
    directory, monkeypatch
):
    monkeypatch.setattr(setbacks, "LASTS_AFTER", 600.0)  # how long it stays a problem
    monkeypatch.setattr(process_supervisor, "FIRST_PAUSE", 0.01)
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await publish(supervisor, 2)
        process = await running(supervisor)
        for _ in range(setbacks.RETURNS):
            await supervisor._running.wait()
            assert await supervisor.problem() == ""
            os.kill(process.pid, signal.SIGKILL)
            process = await running(supervisor, but=process.pid)
        await until_backends(2, port)
        assert "keeps dying" in await supervisor.problem()


async def test_resolver_killed_while_no_daemon_ran_is_started_by_the_next(directory):
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
    os.kill(first.pid, signal.SIGKILL)
    await eventually(lambda: process_files.read_record(supervisor.record) is None)
    async with supervised(directory, port) as supervisor:
        await running(supervisor)
        assert await backends(port) == 2


async def test_a_resolver_of_another_version_is_replaced_without_losing_a_query(directory):
    port = free_port()
    async with supervised(directory, port, version="1") as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
    async with supervised(directory, port, version="2") as supervisor:

        async def is_replaced() -> bool:
            assert await backends(port) == 2
            return not alive(first)

        await eventually_async(is_replaced)
        assert await backends(port) == 2
        second = await running(supervisor, but=first.pid)
        assert second.version == "2"


async def test_a_stopped_resolver_stays_stopped_until_the_next_table(directory):
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
        assert await supervisor.problem() == ""
        await supervisor.stop()
        assert await supervisor.problem() == ""  # none is needed now
        assert process_files.read_record(supervisor.record) is None
        assert await backends(port) == -1
        assert not supervisor.table.exists()
        await publish(supervisor, 2)
        assert (await running(supervisor, but=first.pid)).pid != first.pid
        assert await backends(port) == 2


async def test_stop_kills_a_resolver_that_ignores_sigterm(directory, monkeypatch):
    monkeypatch.setattr(process_supervisor, "EXIT_TIMEOUT", 0.2)
    async with supervised(directory) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
        os.kill(first.pid, signal.SIGSTOP)
        await supervisor.stop()
        await eventually(lambda: not alive(first))


async def test_a_resolver_that_hangs_is_noticed_and_replaced(directory, monkeypatch):
    monkeypatch.setattr(process_supervisor, "EXIT_TIMEOUT", 0.2)
    monkeypatch.setattr(dns_supervisor, "ANSWER_TIMEOUT", 0.2)
    async with supervised(directory) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
        os.kill(first.pid, signal.SIGSTOP)
        problem = f"the resolver (process {first.pid}) does not answer at {dns_lab.GATEWAY}"
        assert await supervisor.problem() == problem
        monkeypatch.setattr(dns_supervisor, "ANSWER_TIMEOUT", 5.0)
        await supervisor.restart()
        assert (await running(supervisor, but=first.pid)).pid != first.pid
        await eventually_async(lambda: is_healthy(supervisor))


async def test_the_health_check_passes_while_the_upstream_servers_do_not_respond(directory):
    port = free_port()
    (directory / "resolv.conf").write_text(f"nameserver {dns_lab.upstream_address(1)}\n")
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind((dns_lab.upstream_address(1), 0))
        extra = ["--resolv-conf", str(directory / "resolv.conf")]
        extra += ["--upstream-port", str(silent.getsockname()[1])]
        async with supervised(directory, port, extra=tuple(extra)) as supervisor:
            await publish(supervisor, 2)
            await running(supervisor)
            assert await supervisor.problem() == ""


async def is_healthy(supervisor: ResolverSupervisor) -> bool:
    return await supervisor.problem() == ""


async def test_resolver_that_cannot_start_is_tried_again(directory, monkeypatch):
    monkeypatch.setattr(process_supervisor, "FIRST_PAUSE", 0.01)
    port = free_port()
    with monkeypatch.context() as patch:
        patch.setenv("PATH", str(directory))  # no setsid there
        supervisor = ResolverSupervisor(directory, port=port)
        await publish(supervisor, 2)
        assert not await supervisor._start()
        assert await supervisor.problem() == "the resolver does not run"
    broken = ResolverSupervisor(directory, extra=("--no-such-option",))
    assert not await broken._start()
    async with supervised(directory, port) as supervisor:
        await running(supervisor)
        assert await backends(port) == 2


async def test_names_are_answered_once_they_are_published(directory, monkeypatch):
    monkeypatch.setattr(process_supervisor, "PUBLISH_TIMEOUT", PATIENCE)  # for a busy machine
    port = free_port()
    async with supervised(directory, port) as supervisor:
        await trio.testing.wait_all_tasks_blocked()
        await publish(supervisor, 2)
        assert await backends(port) == 2


async def test_publish_times_out_if_the_resolver_cannot_start(
    tmp_path, autojump_clock, monkeypatch
):
    async def never(_self: ResolverSupervisor) -> bool:
        return False

    monkeypatch.setattr(ResolverSupervisor, "_start", never)
    async with supervised(tmp_path) as supervisor:
        await trio.testing.wait_all_tasks_blocked()
        await publish(supervisor, 2)
        assert trio.current_time() < 60


@needs("root")
async def test_dns_updates_reach_the_resolver_despite_disk_faults(tmp_path):
    port, counts = free_port(), itertools.count(2)

    async def follows() -> None:
        await publish(supervisor, count := next(counts))
        await until_backends(count, port)
        assert await supervisor.problem() == ""

    with small_disk(tmp_path) as disk:
        async with supervised(tmp_path, port) as supervisor:
            try:
                await follows()
                for fault in FAULTS:
                    disk.fail(fault)
                    await follows()
                    disk.repair()
                    await follows()
                disk.fail("read-only")
                await follows()
                os.kill((first := await running(supervisor)).pid, signal.SIGKILL)
                await running(supervisor, but=first.pid)
                await follows()
            finally:
                await supervisor.stop()


async def test_the_resolver_is_signalled_when_its_table_is_written_to_memory(tmp_path, monkeypatch):
    """Otherwise it would find the table only at its next check, seconds later."""
    monkeypatch.setattr(fallback, "MEMORY", tmp_path / "memory")
    (tmp_path / TABLE).mkdir()
    process_files.replace(
        tmp_path / RECORD, process_files.encode_record(process_files.this_process("1"))
    )
    with trio.open_signal_receiver(signal.SIGIO) as signals, trio.fail_after(PATIENCE):
        await publish(ResolverSupervisor(tmp_path, version="1"), 2)
        assert await anext(signals) == signal.SIGIO


@needs("root")
@pytest.mark.parametrize("fault", ["full", "read-only"])
def test_a_new_resolver_stops_the_old_one_if_the_pid_file_cannot_be_written_to_disk(
    tmp_path, fault
):
    """Releases up to 0.3 read the disk only, and remove their pid file there if they can."""
    record = tmp_path / RECORD
    with small_disk(tmp_path) as disk, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as old:
        own = process_files.this_process("0.3.0")
        own = replace(own, pid=old.pid, started=process_files._start_ticks(old.pid))
        record.write_bytes(process_files.encode_record(own))
        with record.open("rb"):  # its room stays taken
            disk.fail(fault)
            pid_file = resolver._take_over(record, "new")
        assert old.wait(PATIENCE) == -signal.SIGTERM
        with contextlib.suppress(OSError):
            record.unlink()
        assert pid_file.is_owned()


async def test_a_missing_unwritable_or_corrupt_name_table_is_reported_until_it_is_repaired(
    directory, monkeypatch
):
    monkeypatch.setattr(fallback, "MEMORY", Path(os.devnull))
    async with supervised(directory) as supervisor:
        await publish(supervisor, 2)
        first = await running(supervisor)
        supervisor.table.unlink()
        assert "cannot use its table" in await supervisor.problem()
        supervisor.table.mkdir()
        with pytest.raises(DiskFailed):
            await publish(supervisor, 3)
        await supervisor.restart()
        assert alive(first)
        assert "the resolver gets no changes" in await supervisor.problem()
        supervisor.table.rmdir()
        await publish(supervisor, 2)
        assert await supervisor.problem() == ""
        supervisor.table.write_bytes(b"rubbish")
        assert "another program has changed it" in await supervisor.problem()
        await supervisor.restart()
        await eventually_async(lambda: is_healthy(supervisor))


async def test_no_resolver_is_needed_before_the_cluster_uses_networks(tmp_path):
    supervisor = ResolverSupervisor(tmp_path)
    await supervisor.publish(ForwardingTables(me=1), [], {})
    assert await supervisor.problem() == ""
    await supervisor.publish(records(), [], {})
    assert await supervisor.problem() == "the resolver does not run"
    await supervisor.publish(ForwardingTables(me=1), [], {})
    assert not files.decode_table(supervisor.table.read_bytes()).tables.networks


async def test_same_table_is_not_written_twice(tmp_path):
    supervisor = ResolverSupervisor(tmp_path)
    await publish(supervisor, 2)
    before = supervisor.table.stat()
    await publish(supervisor, 2)
    assert supervisor.table.stat().st_ino == before.st_ino
    await publish(supervisor, 3)
    assert supervisor.table.stat().st_ino != before.st_ino
