"""Stores the sessions of the web page, and ends those whose client has changed."""

from swarmlet.model.web import MAX_SESSIONS, WebSession
from swarmlet.runtime.clock import Instant
from swarmlet.state import formats
from swarmlet.state.commands import STALE, DeleteWebSessions, Outcome, PutWebSession
from swarmlet.state.store import Store, applies


@applies
def _put_session(store: Store, command: PutWebSession, now: Instant) -> Outcome:
    """Store a new link, or turn a link into the session of the browser that has used it."""
    if store.effective_format < formats.V0_3 or store.cluster is None:
        return STALE
    session = command.session
    old = store.web_sessions.get(command.id)
    is_link = bool(session.code_digest)
    replaces_link = old is not None and bool(old.code_digest)
    if is_link and old is not None:
        return STALE  # a link that was used would work again
    if not is_link and not replaces_link:
        return STALE  # a second browser would log in with the link, or a deleted one would work
    if not session.has_unchanged_client(store.cluster):
        return STALE  # the session would keep rights that its client has lost meanwhile
    _make_room(store, command.id, session, now)
    store.put(store.web_sessions, command.id, session)
    return None


def _make_room(store: Store, new_id: str, new: WebSession, now: Instant) -> None:
    """Delete expired sessions, and the client's oldest at its limit, so the table stays bounded."""
    others = {ident: row for ident, row in store.web_sessions.items() if ident != new_id}
    expired = {ident for ident, row in others.items() if row.expires_at <= now}
    for ident in sorted(expired):
        store.delete(store.web_sessions, ident)
    oldest_first = sorted(
        (row.created_at, ident)
        for ident, row in others.items()
        if ident not in expired and _share_limit(row, new)
    )
    kept = MAX_SESSIONS - 1
    for _, ident in oldest_first[:-kept]:
        store.delete(store.web_sessions, ident)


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
