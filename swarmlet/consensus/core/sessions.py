"""Exactly-once proposals: a retry with the same identity gets the stored answer.

The sessions are part of the replicated state, so their limits depend only on the log.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from swarmlet.consensus.core.entries import Proposal
from swarmlet.consensus.interface import StateMachine
from swarmlet.errors import Damaged

#: The limit on sessions; the least recently used is dropped first. A manager uses one session for
#: each start, so this covers thousands of restarts.
MAX_CLIENTS: Final = 4096

#: The limit on answers kept for a client whose floor does not rise; the oldest are dropped.
MAX_ANSWERS: Final = 4096


class ProposalResult(NamedTuple):
    """The result of a proposal: the state machine's answer, or an error text if not ``ok``."""

    ok: bool
    value: bytes


STALE: Final = ProposalResult(ok=False, value=b"stale: the client said it would never ask again")


class ApplyFailed(Damaged):
    """The state machine raised an exception, so the entry may be partly applied.

    So this member stops before it applies anything else; its next start begins from a snapshot.
    """

    code = "apply-failed"

    def __init__(self, index: int, exc: Exception) -> None:
        if isinstance(exc, MemoryError):
            super().__init__(
                f"this manager has too little memory to apply entry {index} of its log",
                advice="free memory on this machine; swarmletd starts again by itself",
            )
            return
        super().__init__(
            f"entry {index} of the log cannot be applied ({type(exc).__name__}: {exc}), which is a "
            "defect of swarmlet",
            advice="running containers continue; if swarmletd stops after each start, install "
            "another release of swarmlet on the managers; report this error with the log lines "
            "before it",
        )


def apply_command(machine: StateMachine, index: int, command: bytes) -> ProposalResult:
    """Apply a command. Raises Damaged if that fails for any reason.

    Other members may have applied it. One that skipped it, or applied a part, would silently and
    permanently differ from them.
    """
    try:
        return ProposalResult(ok=True, value=machine.apply(index, command))
    except Damaged:
        raise
    except Exception as exc:
        raise ApplyFailed(index, exc) from exc


class ClientSession:
    """The stored answers of one client, by sequence number from ``floor`` on."""

    __slots__ = ("floor", "results")

    def __init__(self, floor: int, answers: dict[int, ProposalResult]) -> None:
        self.floor = floor
        self.results = answers

    def raise_floor(self, floor: int) -> None:
        """Drop cached answers with sequence numbers below ``floor``: they are never retried."""
        if floor > self.floor:
            self.floor = floor
            self.results = {seq: a for seq, a in self.results.items() if seq >= floor}

    def record(self, seq: int, answer: ProposalResult) -> None:
        """Store an answer, and drop the oldest beyond ``MAX_ANSWERS``."""
        self.results[seq] = answer
        if len(self.results) > MAX_ANSWERS:
            self.raise_floor(min(self.results) + 1)


#: What a snapshot holds of a session: client, floor, [(seq, ok, value)].
SessionSnapshot = tuple[str, int, list[tuple[int, bool, bytes]]]


class ClientSessions:
    """The sessions of all clients, least recently used first."""

    def __init__(self) -> None:
        self._clients: OrderedDict[str, ClientSession] = OrderedDict()

    def apply_once(
        self, proposal: Proposal, apply: Callable[[bytes], ProposalResult]
    ) -> ProposalResult:
        """Apply a proposal, or return its stored answer if it was applied before."""
        session = self._session(proposal)
        cached = session.results.get(proposal.seq)
        if cached is not None:
            return cached
        if proposal.seq < session.floor:
            return STALE
        answer = apply(proposal.command)
        session.record(proposal.seq, answer)
        return answer

    def snapshot(self) -> list[SessionSnapshot]:
        """Return all sessions in order of use, which decides the next one to be dropped."""
        return [
            (client, s.floor, [(seq, a.ok, a.value) for seq, a in s.results.items()])
            for client, s in self._clients.items()
        ]

    def load(self, sessions: list[SessionSnapshot]) -> None:
        self._clients = OrderedDict(
            (
                client,
                ClientSession(
                    floor, {seq: ProposalResult(bool(ok), value) for seq, ok, value in answers}
                ),
            )
            for client, floor, answers in sessions
        )

    def _session(self, proposal: Proposal) -> ClientSession:
        session = self._clients.get(proposal.client)
        if session is None:
            session = self._clients[proposal.client] = ClientSession(0, {})
            if len(self._clients) > MAX_CLIENTS:
                self._clients.popitem(last=False)
        else:
            self._clients.move_to_end(proposal.client)
        session.raise_floor(proposal.floor)
        return session
