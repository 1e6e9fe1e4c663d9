"""Structured logs: events in kebab-case with key-value pairs, on stderr, for people or as JSON."""

import logging
import sys
from typing import Final

import structlog

from swarmlet.runtime.plain_text import escape_controls

#: The names that events had in earlier releases. People search and alert by them, so such an event
#: carries its old name in the field ``formerly``.
FORMER_NAMES: Final = {
    "address-not-released": "place-not-given-back",
    "advertised-address-not-local": "advertised-address-is-not-of-this-machine",
    "advertised-address-problem": "advertised-address-in-doubt",
    "api-socket-not-remounted": "container-keeps-dead-socket",
    "assignments-not-saved": "assignments-not-kept",
    "attachments-not-reconciled": "containers-not-compared",
    "autolock-change-delayed": "lock-not-changed-yet",
    "autolock-changed": "lock-changed",
    "bridge-ports-not-identified": "ports-not-identified",
    "certificate-no-longer-trusted": "certificate-worthless",
    "client-detection-failed": "clients-not-noticed",
    "cloned-node-refused": "copy-of-a-node-refused",
    "connections-not-counted": "connections-not-known",
    "consistency-check-failed": "managers-not-compared",
    "container-attached": "attached",
    "container-detach-delayed": "not-detached-yet",
    "container-not-attached": "not-attached",
    "dns-table-not-written": "names-not-published",
    "duplicate-tunnel-key": "key-of-another-node",
    "encryption-unavailable": "no-encrypted-networks",
    "engine-event-stream-failed": "engine-stream-broken",
    "engine-events-not-read": "engine-events-broken",
    "engine-firewall-rules-missing": "engine-rules-gone",
    "engine-networks-not-removed": "engine-networks-left-behind",
    "forcing-new-cluster": "going-on-alone",
    "former-managers-not-retired": "other-managers-not-retired",
    "forwarding-record-skipped": "forwarding-left-out",
    "forwarding-records-damaged": "forwarding-damaged",
    "forwarding-rules-not-removed": "forwarding-left-behind",
    "image-pulled": "pulled",
    "manager-reachable-again": "manager-reached-again",
    "manager-resyncing": "manager-begins-anew",
    "manager-state-differs": "manager-differs",
    "manager-unreachable": "manager-unreached",
    "netlink-watch-failed": "forwarding-hears-nothing",
    "network-created": "network-made",
    "networks-not-reconciled": "networks-not-kept",
    "no-manager-answers": "no-manager",
    "peers-unreachable": "nodes-silent",
    "probe-request-not-sent": "probe-not-asked",
    "raft-member-not-removed": "left-as-raft-member",
    "response-truncated": "answer-cut",
    "split-cluster-detected": "two-clusters",
    "task-not-persisted": "task-starts-unkept",
    "tunnel-created": "tunnel-made",
    "tunnel-key-activated": "tunnel-key-used",
    "tunnel-key-created": "tunnel-key-made",
    "tunnel-key-deleted": "tunnel-key-forgotten",
    "tunnel-keys-not-rotated": "keys-not-replaced",
    "unreachable-leader-cannot-step-down": "leader-stays-though-unreached",
    "usage-unavailable": "usage-not-known",
    "withdrawal-not-confirmed": "stopped-while-in-use",
}


def configure(*, form: str, level: str) -> None:
    """Set up logging for the daemon. ``form`` is ``console`` or ``json``."""
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if form == "json"
        # Plain: rich's tracebacks print local variables, and those may hold keys and tokens.
        else structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
        )
    )
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            _add_former_name,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info if form == "json" else _escape_controls,
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(
            logging.getLevelNamesMapping()[level.upper()]
        ),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )


def _add_former_name(
    _logger: object, _method: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    if former := FORMER_NAMES.get(event["event"]):
        event["formerly"] = former
    return event


def _escape_controls(
    _logger: object, _method: str, event: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Escape control characters: the console renderer prints text without spaces verbatim."""
    return {key: escape_controls(v) if isinstance(v, str) else v for key, v in event.items()}
