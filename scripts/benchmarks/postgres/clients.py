"""Clients that write to PostgreSQL through each host, and record every acknowledged commit."""

import itertools
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any, Final

import psycopg2
from scripts.benchmarks.lab import TooLate, until
from scripts.benchmarks.planned.programs import PASSWORD, TIMEOUT
from scripts.benchmarks.postgres.commits import Commit, Server

#: Seconds between a client's commits, and between its attempts to connect.
WRITE_EVERY: Final = 0.02
CONNECT_EVERY: Final = 0.25

_INSERT: Final = (
    "insert into commits values (%s) "
    "returning extract(epoch from pg_postmaster_start_time())::float, host(inet_server_addr())"
)


def connection_string(address: str, port: int) -> str:
    # No statement_timeout: it would end the wait for the copy, and report a commit.
    return (
        f"host={address} port={port} user=postgres password={PASSWORD} dbname=postgres "
        f"target_session_attrs=read-write connect_timeout={TIMEOUT} "
        f"tcp_user_timeout={TIMEOUT}000 keepalives_idle=1 keepalives_interval=1"
    )


@contextmanager
def _cursor(target: str) -> Iterator[Any]:
    with closing(psycopg2.connect(target)) as connection:
        connection.autocommit = True
        yield connection.cursor()


def ask(targets: Collection[str], statement: str) -> list[tuple[Any, ...]]:
    """Run a statement at the first of the connection strings that takes it; return its rows."""
    failure = ""

    def attempt() -> list[list[tuple[Any, ...]]]:
        nonlocal failure
        for target in targets:
            try:
                with _cursor(target) as cursor:
                    cursor.execute(statement)
                    return [cursor.fetchall() if cursor.description else []]
            except psycopg2.OperationalError as exc:
                failure = str(exc)
        return []

    try:
        return until(attempt, "PostgreSQL answers", poll=CONNECT_EVERY)[0]
    except TooLate as exc:
        raise TooLate(f"{exc.message}: {failure}") from None


def has_synchronous_standby(targets: Collection[str]) -> bool:
    """Whether PostgreSQL itself says that its commits wait for a receiver of its log."""
    waits = "select from pg_stat_replication where sync_state in ('sync', 'quorum')"
    return bool(ask(targets, f"select exists ({waits})")[0][0])


class Clients:
    """One client for each host. It keeps to that host, so it finds a server that is cut off."""

    def __init__(self, addresses: Mapping[str, str], port: int) -> None:
        self._targets = {host: connection_string(at, port) for host, at in addresses.items()}
        self.targets = list(self._targets.values())
        #: In the order of their acknowledgements.
        self.commits: list[Commit] = []
        #: The numbers of the acknowledged commits that a check has missed, also if they came back.
        self.lost: set[int] = set()
        self._latest: dict[str, Commit] = {}
        self._numbers = itertools.count()
        self._ended = threading.Event()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write for the length of a ``with`` block."""
        ask(self.targets, "create table if not exists commits (n bigint primary key)")
        for host in self._targets:
            threading.Thread(target=self._write, args=(host,), daemon=True).start()
        try:
            yield
        finally:
            self._ended.set()

    def served_since(self, moment: float) -> set[str]:
        """The hosts whose clients have sent a commit since then, and had it acknowledged."""
        return {host for host, commit in self._latest.copy().items() if commit.sent_at > moment}

    def check(self) -> None:
        """Add to ``lost`` what the database does not have now."""
        acknowledged = {commit.number for commit in self.commits.copy()}
        self.lost |= acknowledged - {n for (n,) in ask(self.targets, "select n from commits")}

    def damaged_rows(self) -> int:
        """Check the table with amcheck. A damaged index raises an error of psycopg2."""
        ask(self.targets, "create extension if not exists amcheck")
        ask(self.targets, "select bt_index_check('commits_pkey', true)")
        return len(ask(self.targets, "select * from verify_heapam('commits')"))

    def _write(self, host: str) -> None:
        while not self._ended.wait(CONNECT_EVERY):
            with suppress(psycopg2.Error), _cursor(self._targets[host]) as cursor:
                while not self._ended.wait(WRITE_EVERY):
                    number, sent_at = next(self._numbers), time.monotonic()
                    cursor.execute(_INSERT, (number,))
                    server = Server(*cursor.fetchone())
                    commit = Commit(number, host, server, sent_at, time.monotonic())
                    self.commits.append(commit)
                    self._latest[host] = commit
