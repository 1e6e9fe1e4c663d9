"""The secrets of the web page's sessions, and their checks."""

import hashlib
import hmac
import secrets

from swarmlet.model.web import WebSession
from swarmlet.runtime.clock import Instant
from swarmlet.security.api_certificates import is_authorized
from swarmlet.security.dates import TOLERANCE
from swarmlet.state.store import StoreView


def new_secret(session_id: str) -> str:
    """A link's code, a cookie or a key: the session's ID, a dot, and 192 random bits."""
    return f"{session_id}.{secrets.token_urlsafe(24)}"


def session_id_of(secret: str) -> str:
    return secret.partition(".")[0]


def digest(secret: str) -> str:
    """The stored form of a secret."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def matches(secret: str, stored_digest: str) -> bool:
    return hmac.compare_digest(digest(secret), stored_digest)


def valid_session(view: StoreView, session_id: str, now: Instant) -> WebSession | None:
    """The session or login link with this ID; None if it or its client is not valid now."""
    session, cluster = view.web_sessions.get(session_id), view.cluster
    if session is None or cluster is None:
        return None
    if not session.created_at - TOLERANCE <= now < session.expires_at:
        return None
    return session if not session.client or is_authorized(session.client, cluster, now) else None


def link_of(view: StoreView, code: str, now: Instant) -> WebSession | None:
    """The unused link with this code."""
    link = valid_session(view, session_id_of(code), now)
    return link if link and matches(code, link.code_digest) else None
