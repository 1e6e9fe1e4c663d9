"""Streams a running database's write-ahead log to the node that has one of its copies."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec
import trio

from swarmlet.errors import FailedPrecondition, SwarmletError
from swarmlet.features.volumes.messages import STREAM_LOG, StreamLog, require_success
from swarmlet.features.volumes.node import files
from swarmlet.features.volumes.node.postgres.server import PostgresServer, SqlSession
from swarmlet.model.volumes.databases import LogReceiver, volume_of
from swarmlet.model.volumes.postgres_settings import receiver_name, required_terms
from swarmlet.rpc import bulk
from swarmlet.rpc.channel import stream_errors
from swarmlet.rpc.core.messages import Peer
from swarmlet.rpc.nodes import NodeCalls, closed_on_error
from swarmlet.rpc.tls_stream import TlsStream

#: Timeouts in seconds for a receiver's start: while commits wait for it, and otherwise.
_START_WHILE_WAITING: Final = 6.0
_START: Final = 60.0

#: Seconds after which a receiver counts as lost. It reports its position each second.
_SILENCE: Final = 5.0

#: Seconds between two looks at a receiver's progress, and before a new session after a failure.
_POLL: Final = 0.2
_RETRY: Final = 1.0


class _Progress(msgspec.Struct):
    state: str | None
    #: The bytes by which the receiver's disk is behind a position, or beyond it if negative.
    behind: int | None
    standbys: str


class _Position(msgspec.Struct):
    position: str


class LogSender:
    """Relays a database's write-ahead log to one receiver.

    The callback ``require`` makes commits wait for that receiver, and returns when the server was
    told. A receiver that stands in for an ended term has that ``term``, and no such callback.
    """

    def __init__(
        self,
        nodes: NodeCalls,
        server: PostgresServer,
        term: int,
        require: Callable[[], Awaitable[None]] | None,
    ) -> None:
        self._nodes = nodes
        self._server = server
        self._term = term
        self._require = require
        #: Why the receiver before this one has ended, as its node says.
        self.earlier_ending = ""

    async def send(
        self, receiver: LogReceiver, *, is_required: bool, on_complete: Callable[[], None]
    ) -> None:
        """Relay the log until the connection ends. Raises SwarmletError or OSError."""
        stream = await self._open(receiver, is_required=is_required)

        async def complete() -> None:
            if self._require:
                await self._wait_complete()
                on_complete()

        async with stream:
            with await self._server.connect() as local:
                async with files.in_background(complete):
                    await bulk.relay(stream, local, silence=_SILENCE)

    async def _open(self, receiver: LogReceiver, *, is_required: bool) -> TlsStream:
        if not receiver.addr:
            raise FailedPrecondition("its node is down")
        with trio.move_on_after(_START_WHILE_WAITING if is_required else _START):
            login = await self._server.login()
            request = StreamLog(
                volume=volume_of(self._server.folder.path),
                snapshot=receiver.snapshot,
                term=self._term,
                is_required=is_required,
                user=login.user,
                password=login.password,
            )
            peer = Peer(receiver.node_id, receiver.addr)
            stream: TlsStream = await self._nodes.open(peer, STREAM_LOG, request)
            async with closed_on_error(stream):
                reply = require_success(await STREAM_LOG.read_reply(stream, receiver.addr))
                self.earlier_ending = reply.message
                with stream_errors(receiver.addr):
                    await stream.send_all(b"!")
            return stream
        raise FailedPrecondition("its node does not answer")

    async def _wait_complete(self) -> None:
        """Wait until the receiver is synchronous, and has all commits from before it became so."""
        while True:
            with suppress(SwarmletError, OSError):  # clients may have taken all connections
                async with self._server.session() as session:
                    return await self._catch_up(session)
            await trio.sleep(_RETRY)

    async def _catch_up(self, session: SqlSession) -> None:
        # Only then, or commits would wait until it has received all that it lacks.
        await self._wait_until(session, "0/0", lambda progress: progress.state == "streaming")
        assert self._require is not None
        await self._require()
        await self._wait_until(session, "0/0", lambda p: self._term in required_terms(p.standbys))
        # Commits wait only once the checkpointer has read the setting, which it puts off while it
        # is busy. It does so before it begins a checkpoint.
        select = "SELECT pg_current_wal_flush_lsn()::text AS position"
        flushed = await session.row(select, _Position, after="CHECKPOINT")
        await self._wait_until(
            session, flushed.position, lambda p: p.behind is not None and p.behind <= 0
        )

    async def _wait_until(
        self, session: SqlSession, position: str, holds: Callable[[_Progress], bool]
    ) -> None:
        select = (
            f"SELECT min(state) AS state, max('{position}' - flush_lsn)::bigint AS behind, "  # noqa: S608
            "current_setting('synchronous_standby_names') AS standbys "
            f"FROM pg_stat_replication WHERE application_name = '{receiver_name(self._term)}'"
        )
        while not holds(await session.row(select, _Progress)):  # noqa: ASYNC110 - it has no event
            await trio.sleep(_POLL)
