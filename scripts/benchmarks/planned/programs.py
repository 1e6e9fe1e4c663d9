"""A client for each program of examples/clustered, which talks to the member on one host."""

import json
import socket
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Any, Final, NamedTuple

import psycopg2

PASSWORD: Final = "bench"

#: Seconds after which a member has not answered.
TIMEOUT: Final = 3


class Refused(Exception):
    """A member answered with an error."""


#: How a request fails.
FAILURES: Final = (Refused, OSError, HTTPException, psycopg2.Error)


def http(
    address: str, port: int, path: str, body: object = None, timeout: float = TIMEOUT
) -> bytes:
    """GET a path, or POST a body as JSON."""
    with closing(HTTPConnection(address, port, timeout=timeout)) as connection:
        connection.request(*(("POST", path, json.dumps(body)) if body else ("GET", path)))
        response = connection.getresponse()
        if response.status != 200:
            raise Refused(response.reason)
        return response.read()


class Etcd:
    """Each number is a key."""

    def __init__(self, address: str) -> None:
        self._address = address

    def prepare(self) -> None:
        """Keys need no preparation."""

    def write(self, number: int) -> None:
        """Return when the cluster has acknowledged the number."""
        http(self._address, 2379, "/v3/kv/put", {"key": b64encode(b"w%d" % number).decode()})

    def read(self) -> set[int]:
        """The numbers that the cluster has."""
        keys = {"key": b64encode(b"w").decode(), "range_end": b64encode(b"x").decode()}
        found = json.loads(http(self._address, 2379, "/v3/kv/range", keys))
        return {int(b64decode(pair["key"])[1:]) for pair in found.get("kvs", ())}

    def close(self) -> None:
        """Each request has its own connection."""


class Nats:
    """Each number is a subject in a stream with three replicas."""

    def __init__(self, address: str) -> None:
        with socket.create_connection((address, 4222), TIMEOUT) as connection:
            self._stream = connection.makefile("rwb")
            self._inbox = "inbox.{1}".format(*connection.getsockname())
        self._stream.write(f'CONNECT {{"verbose":false}}\r\nSUB {self._inbox} 1\r\n'.encode())

    def _ask(self, subject: str, body: object) -> Any:
        text = json.dumps(body)
        self._stream.write(f"PUB {subject} {self._inbox} {len(text)}\r\n{text}\r\n".encode())
        self._stream.flush()
        while not (line := self._stream.readline()).startswith(b"MSG"):
            if not line:
                raise Refused("the connection was closed")
            if line.startswith(b"PING"):
                self._stream.write(b"PONG\r\n")
        answer = json.loads(self._stream.read(int(line.split()[-1]) + 2))
        if "error" in answer:
            raise Refused(answer["error"])
        return answer

    def prepare(self) -> None:
        """Create the stream."""
        self._ask("$JS.API.STREAM.CREATE.w", {"name": "w", "subjects": ["w.*"], "num_replicas": 3})

    def write(self, number: int) -> None:
        """Return when the cluster has acknowledged the number."""
        self._ask(f"w.{number}", number)

    def read(self) -> set[int]:
        """The numbers that the cluster has."""
        state = self._ask("$JS.API.STREAM.INFO.w", {"subjects_filter": "w.*"})["state"]
        return {int(subject[2:]) for subject in state.get("subjects", ())}

    def close(self) -> None:
        """End the connection."""
        self._stream.close()


class Postgres:
    """Each number is a row. Only the primary takes the connection."""

    def __init__(self, address: str) -> None:
        # No statement_timeout: it would end the wait for the replica, and report a commit.
        self._connection = psycopg2.connect(
            f"host={address} user=postgres password={PASSWORD} target_session_attrs=read-write "
            f"connect_timeout={TIMEOUT} tcp_user_timeout={TIMEOUT}000 keepalives_idle=1"
        )
        self._connection.autocommit = True
        self._cursor = self._connection.cursor()

    def prepare(self) -> None:
        """Create the table."""
        self._cursor.execute("create table if not exists w (n int)")

    def write(self, number: int) -> None:
        """Return when the cluster has acknowledged the number."""
        self._cursor.execute("insert into w values (%s)", (number,))

    def read(self) -> set[int]:
        """The numbers that the cluster has."""
        self._cursor.execute("select n from w")
        return {number for (number,) in self._cursor}

    def close(self) -> None:
        """End the connection."""
        self._connection.close()


Connection = Etcd | Nats | Postgres


class Program(NamedTuple):
    """``probe`` is a port and a path at which a member answers, with or without a quorum."""

    name: str
    services: tuple[str, ...]
    connect: Callable[[str], Connection]
    port: int
    probe: tuple[int, str]


PROGRAMS: Final = (
    Program("etcd", ("etcd",), Etcd, 2379, (2379, "/version")),
    Program("nats", ("n1", "n2", "n3"), Nats, 4222, (8222, "/varz")),
    Program("patroni", ("pg",), Postgres, 5432, (8008, "/health")),
)
