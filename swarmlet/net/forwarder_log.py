"""Logs and counts the events of the forwarder, without repeating a message."""

from collections.abc import Iterable, Sequence
from typing import Final

import structlog

from swarmlet.errors import ENGINE_RULES_BACK, ForwardingFailed
from swarmlet.net.plan.constants import ENGINE_CHAIN

log = structlog.get_logger()

#: The limit of differences logged for one comparison; a flushed table has thousands.
MAX_LOGGED: Final = 20


class ForwardingLogger:
    """Logs and counts repairs and failures. ``failure`` is the current error, or ""."""

    def __init__(self) -> None:
        self.repairs = self.failures = 0
        self.failure = ""
        #: Whether the engine's own firewall rules have disappeared.
        self.engine_rules_gone = False
        self._problems: frozenset[str] = frozenset()

    def log_repairs(self, differences: Sequence[str]) -> None:
        self.repairs += len(differences)
        for difference in differences[:MAX_LOGGED]:
            log.warning("forwarding-repaired", difference=difference)
        if len(differences) > MAX_LOGGED:
            log.warning("forwarding-repaired", more=len(differences) - MAX_LOGGED)

    def log_skipped(self, problems: Iterable[str]) -> None:
        """Warn once of each invalid or conflicting record that forwarding ignores."""
        current = frozenset(problems)
        for problem in sorted(current - self._problems)[:MAX_LOGGED]:
            log.warning("forwarding-record-skipped", problem=problem)
        self._problems = current

    def log_failure(self, exc: ForwardingFailed) -> None:
        """Count a failure, and log it unless it repeats the last one."""
        self.failures += 1
        if exc.message != self.failure:
            log.error("forwarding-failed", reason=exc.message)
        self.failure = exc.message

    def log_engine_chain(self, before: str, chain: str) -> None:
        """Log an error if the engine's iptables chain is gone, as after a firewall reload."""
        if chain == ENGINE_CHAIN:
            self.engine_rules_gone = False
        elif before == ENGINE_CHAIN:
            self.engine_rules_gone = True
            log.error(
                "engine-firewall-rules-missing",
                consequence="the engine cannot create networks or publish ports",
                advice=ENGINE_RULES_BACK,
            )
