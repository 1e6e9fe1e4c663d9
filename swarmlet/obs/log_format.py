"""Writes the daemon's log to stderr, for people or as JSON."""

import json
import logging
import sys
from datetime import UTC, datetime
from typing import Final

from swarmlet.runtime.log import LOGGER, Event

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


class _ConsoleFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = f"{_timestamp(record)} [{record.levelname.lower():9}] {_event(record)}"
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        event = _event(record)
        line = {
            **event.fields,
            "event": event.name,
            "level": record.levelname.lower(),
            "timestamp": _timestamp(record),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=repr)


def _event(record: logging.LogRecord) -> Event:
    event = record.msg
    assert isinstance(event, Event)
    if former := FORMER_NAMES.get(event.name):
        return Event(event.name, {**event.fields, "formerly": former})
    return event


def _timestamp(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def configure(*, form: str, level: str) -> None:
    """Set up logging for the daemon. ``form`` is ``console`` or ``json``."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_JsonFormatter() if form == "json" else _ConsoleFormatter())
    LOGGER.addHandler(handler)
    LOGGER.setLevel(level.upper())
    LOGGER.propagate = False  # a library may add a handler to the root, which would repeat lines
