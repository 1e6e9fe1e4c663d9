"""Exactly-once: a proposal repeated under the same identity is answered, not applied, again.

Part of the replicated state: the same on every member, bounded by rules that depend on nothing but
the log.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from swarmlet.consensus.core.entries import Proposal
from swarmlet.consensus.interface import StateMachine
from swarmlet.errors import Damaged

#: Clients remembered; the one that proposed least recently is forgotten first. A manager proposes
#: under one identity for each of its lives, so this is thousands of manager restarts.
MAX_CLIENTS: Final = 4096

#: Answers kept for one client whose floor does not rise; then its oldest are forgotten.
MAX_ANSWERS: Final = 4096


class ProposalResult(NamedTuple):
    """What became of a proposal: the state machine's bytes, or why there are none."""

    ok: bool
    value: bytes


STALE: Final = ProposalResult(ok=False, value=b"stale: the client said it would never ask again")


class ApplyFailed(Damaged):
    """The state machine raised: nobody knows how much of the entry is in its state now.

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
    """Apply a command. Raises Damaged if that fails, for whatever reason.

    Others may have applied it: who skipped it, or has a half of it, would differ from them for
    good, and silently.
    """
    try:
        return ProposalResult(ok=True, value=machine.apply(index, command))
    except Damaged:
        raise
    except Exception as exc:
        raise ApplyFailed(index, exc) from exc


class ClientSession:
    """One client: nothing below ``floor`` is remembered."""

    __slots__ = ("floor", "results")

    def __init__(self, floor: int, answers: dict[int, ProposalResult]) -> None:
        self.floor = floor
        self.results = answers

    def raise_floor(self, floor: int) -> None:
        """Forget what the client will not ask for again."""
        if floor > self.floor:
            self.floor = floor
            self.results = {seq: a for seq, a in self.results.items() if seq >= floor}

    def record(self, seq: int, answer: ProposalResult) -> None:
        """Keep an answer, within bounds."""
        self.results[seq] = answer
        if len(self.results) > MAX_ANSWERS:
            self.raise_floor(min(self.results) + 1)


#: What a snapshot holds of a session: client, floor, [(seq, ok, value)].
SessionSnapshot = tuple[str, int, list[tuple[int, bool, bytes]]]


class ClientSessions:
    """All clients, least recently heard first."""

    def __init__(self) -> None:
        self._clients: OrderedDict[str, ClientSession] = OrderedDict()

    def apply_once(
        self, proposal: Proposal, apply: Callable[[bytes], ProposalResult]
    ) -> ProposalResult:
        """Apply a proposal, unless it was: then return the answer it got."""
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
        """Return everything, in order: the order decides whom the limit forgets."""
        return [
            (client, s.floor, [(seq, a.ok, a.value) for seq, a in s.results.items()])
            for client, s in self._clients.items()
        ]

    def load(self, frozen: list[SessionSnapshot]) -> None:
        """Undo :meth:`snapshot`."""
        self._clients = OrderedDict(
            (
                client,
                ClientSession(
                    floor, {seq: ProposalResult(bool(ok), value) for seq, ok, value in answers}
                ),
            )
            for client, floor, answers in frozen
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
