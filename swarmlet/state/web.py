"""Stores the sessions of the web page, and ends those whose client has changed."""

from swarmlet.model.web import MAX_SESSIONS, WebSession
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, DeleteWebSessions, Outcome, PutWebSession
from swarmlet.state.store import Store, applies


@applies
def _put_session(store: Store, command: PutWebSession, now: Instant) -> Outcome:
    session, old = command.session, store.web_sessions.get(command.id)
    if store.effective_format < formats.V0_3 or store.cluster is None:
        return STALE
    is_expected = old is None if session.code_digest else bool(old and old.code_digest)
    if not is_expected or not session.has_unchanged_client(store.cluster):
        return STALE
    others = {ident: row for ident, row in store.web_sessions.items() if ident != command.id}
    expired = {ident for ident, row in others.items() if row.expires_at <= now}
    alike = sorted(
        (row.created_at, ident)
        for ident, row in others.items()
        if ident not in expired and _share_limit(row, session)
    )
    for ident in (*sorted(expired), *(ident for _, ident in alike[: 1 - MAX_SESSIONS])):
        store.delete(store.web_sessions, ident)
    store.put(store.web_sessions, command.id, session)
    return None


def _share_limit(session: WebSession, other: WebSession) -> bool:
    return (session.name, bool(session.code_digest)) == (other.name, bool(other.code_digest))


@applies
def _delete_sessions(store: Store, command: DeleteWebSessions, _now: Instant) -> Outcome:
    for ident in command.ids:
        store.delete(store.web_sessions, ident)
    return None


def end_outdated(store: Store) -> None:
    """Delete the sessions of changed and removed clients, so that no later change revives them."""
    for ident, session in sorted(store.web_sessions.items()):
        if store.cluster is not None and not session.has_unchanged_client(store.cluster):
            store.delete(store.web_sessions, ident)
