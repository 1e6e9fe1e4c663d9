"""Logs and counts the events of the forwarder, without repeating a message."""

from collections.abc import Iterable, Sequence
from typing import Final

import structlog

from swarmlet.errors import ENGINE_RULES_BACK, ForwardingFailed
from swarmlet.net.plan.constants import ENGINE_CHAIN

log = structlog.get_logger()

#: Named in the log, of one look's differences; a flushed table has thousands.
NAMED: Final = 20


class ForwardingLogger:
    """Counts repairs and failures; ``failure`` is why the kernel lags behind now, or ""."""

    def __init__(self) -> None:
        self.repairs = self.failures = 0
        self.failure = ""
        #: Whether the engine's own firewall rules were there and are no more.
        self.engine_rules_gone = False
        self._problems: frozenset[str] = frozenset()

    def log_repairs(self, differences: Sequence[str]) -> None:
        """Name what others changed."""
        self.repairs += len(differences)
        for difference in differences[:NAMED]:
            log.warning("forwarding-repaired", difference=difference)
        if len(differences) > NAMED:
            log.warning("forwarding-repaired", more=len(differences) - NAMED)

    def log_skipped(self, problems: Iterable[str]) -> None:
        """Say what the plan leaves out."""
        current = frozenset(problems)
        for problem in sorted(current - self._problems)[:NAMED]:
            log.warning("forwarding-record-skipped", problem=problem)
        self._problems = current

    def log_failure(self, exc: ForwardingFailed) -> None:
        """Say why the kernel lags behind."""
        self.failures += 1
        if exc.message != self.failure:
            log.error("forwarding-failed", reason=exc.message)
        self.failure = exc.message

    def log_engine_chain(self, before: str, chain: str) -> None:
        """Say that a foreign flush took the engine's rules along: ours come back by us.

        The chains, before and now, where forwarded packets must be accepted.
        """
        if chain == ENGINE_CHAIN:
            self.engine_rules_gone = False
        elif before == ENGINE_CHAIN:
            self.engine_rules_gone = True
            log.error(
                "engine-firewall-rules-missing",
                consequence="the engine cannot create networks or publish ports",
                advice=ENGINE_RULES_BACK,
            )
