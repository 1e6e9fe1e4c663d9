"""Patches that each remove one Raft fix. A scenario must detect each one."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final
from unittest import mock

from swarmlet.consensus.core import raft, snapshot, wal
from swarmlet.consensus.core.entries import Proposal
from swarmlet.consensus.core.messages import AppendEntries, VoteGranted
from swarmlet.consensus.core.raft import AppendedEntry, RaftCore, Ready
from swarmlet.consensus.core.replication import AppendMatch, match_append
from swarmlet.consensus.core.segments import LoadedSegments, load_segments
from swarmlet.consensus.core.sessions import ClientSessions, ProposalResult
from swarmlet.consensus.core.syncobj_seam import LEADER, RaftPeer
from swarmlet.consensus.core.wal import LogPosition, RaftConfiguration, Wal
from swarmlet.consensus.disk import Disk
from swarmlet.consensus.interface import ReadRequester


def _cut_always(wal: Wal, commit: int, message: AppendEntries) -> AppendMatch:
    """PySyncObj's own rule: truncate after the previous entry, even without a conflict."""
    match = match_append(wal, commit, message)
    if match.hint is not None or message.prev_index < wal.first:
        return match
    end = message.prev_index + len(message.entries)
    return AppendMatch(message.prev_index, message.prev_term, message.entries, end, None)


def _claim_all(wal: Wal, commit: int, message: AppendEntries) -> AppendMatch:
    """Acknowledge the whole log, though only its beginning was compared."""
    match = match_append(wal, commit, message)
    end = max(wal.last, message.prev_index + len(message.entries))
    return match if match.hint is not None else match._replace(matched=end)


def _any_term(self: RaftCore, peer: RaftPeer, _term: int, sent: float) -> bool:
    if self.role != LEADER or peer not in self.next_index:
        return False
    self._acked_at[peer] = max(self._acked_at.get(peer, float("-inf")), sent)
    self.last_answer[peer] = self.now
    return True


def _ungated(self: RaftCore, members: tuple[str, ...]) -> bool:
    return self.me in members


_round: Final = RaftCore.round
_finish: Final = RaftCore._finish
_place: Final = RaftCore._place


def _send_at_once(self: RaftCore, now: float) -> Ready:
    done = _round(self, now)
    return done._replace(now=done.now + done.later, later=[])


def _place_first(self: RaftCore, now: float) -> Ready:
    placed = _place(self)

    def rest(core: RaftCore, more: list[AppendedEntry], *, parallel: bool) -> Ready:
        return _finish(core, placed + more, parallel=parallel)

    with mock.patch.object(RaftCore, "_finish", rest):
        return _round(self, now)


def _always_apply(
    self: ClientSessions, proposal: Proposal, apply: Callable[[bytes], ProposalResult]
) -> ProposalResult:
    return apply(proposal.command)


def _committed_configuration(self: RaftCore) -> RaftConfiguration:
    known = [c for c in self.wal.configurations if c.index <= (self.commit or 0)]
    return known[-1] if known else self._store.configuration


def _any_chunk(
    self: snapshot.SnapshotReceiver, mark: LogPosition, _offset: int, data: bytes
) -> int:
    if mark != self._mark:
        self._mark, self._buffer = mark, bytearray()
    self._buffer += data
    return len(self._buffer)


def _count_twice(self: RaftCore, peer: RaftPeer, m: VoteGranted) -> None:
    if m.term == self.term:
        self.hand_to_library(peer, {"type": "response_vote", "term": m.term})


def _forget_vote(self: Wal, term: int, vote: str | None) -> None:
    self.term, self.vote = term, vote


def _log_before_snapshot(self: RaftCore, now: float) -> Ready:
    done = _round(self, now)
    return done._replace(jobs=done.jobs[::-1])


def _no(*_: object) -> bool:
    return False


def _any_member_votes(_core: RaftCore) -> bool:
    return True


def _always(_core: RaftCore, _witness: ReadRequester | None = None) -> float:
    return float("inf")


_heard_at: Final = RaftCore.last_quorum_contact


def _of_any_term(self: RaftCore, witness: ReadRequester | None = None) -> float:
    return _heard_at(self, witness and witness._replace(term=self.term))


_prepare: Final = RaftCore._prepare


def _boot_deaf(self: RaftCore, now: float) -> None:
    _prepare(self, now)
    self._leader_contact_at = float("-inf")


def _campaign_unasked(self: RaftCore, now: float) -> Ready:
    self._may_campaign = True
    return _round(self, now)


def _believe(disk: Disk, key: bytes) -> LoadedSegments:
    return load_segments(disk, key)._replace(unsure=False)


#: name -> (owner, attribute, replacement).
ABLATIONS: Final[dict[str, tuple[object, str, object]]] = {
    "no-conflict-truncation": (raft, "match_append", _cut_always),
    "ack-cap": (raft, "match_append", _claim_all),
    "ack-term": (RaftCore, "_accept_response", _any_term),
    "one-change": (RaftCore, "_may_become", _ungated),
    "fsync-first": (RaftCore, "round", _send_at_once),
    "commit-after-sync": (RaftCore, "round", _place_first),
    "exactly-once": (ClientSessions, "apply_once", _always_apply),
    "read-index": (RaftCore, "last_quorum_contact", _always),
    "witness-term": (RaftCore, "last_quorum_contact", _of_any_term),
    "sticky-votes": (RaftCore, "_is_sticky", _no),
    "pre-vote": (RaftCore, "round", _campaign_unasked),
    "newest-config": (RaftCore, "configuration", property(_committed_configuration)),
    "chunk-order": (snapshot.SnapshotReceiver, "feed", _any_chunk),
    "vote-dedupe": (RaftCore, "_on_vote_granted", _count_twice),
    "durable-vote": (Wal, "setCurrentTerm", _forget_vote),
    "sticky-after-boot": (RaftCore, "_prepare", _boot_deaf),
    "log-anew": (wal, "load_segments", _believe),
    "snapshot-before-log": (RaftCore, "round", _log_before_snapshot),
    "loss-noticed": (raft, "has_lost_entries", _no),
    "empty-no-vote": (RaftCore, "_may_vote", _any_member_votes),
}


@contextmanager
def ablated(name: str) -> Iterator[None]:
    """Run the ``with`` block with the named Raft fix removed."""
    where, attribute, replacement = ABLATIONS[name]
    with mock.patch.object(where, attribute, replacement):
        handler = {VoteGranted: RaftCore._on_vote_granted}
        with mock.patch.dict(raft._HANDLERS, handler):
            yield
