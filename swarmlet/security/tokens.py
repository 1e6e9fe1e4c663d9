"""Join tokens: ``SWMTKN-1-<50 base36 digits of the CA's SHA-256>-<25 of a secret>`` (swarmkit).

The digest pins the cluster's CA, so that a machine cannot be lured into a foreign cluster. The
secret determines the role that the cluster grants.
"""

import hmac
import re
from typing import Final

import msgspec

from swarmlet.errors import InvalidInput, NotAllowed
from swarmlet.model.ids import base36, new_id
from swarmlet.model.objects import JoinTokens
from swarmlet.model.specs import Role
from swarmlet.runtime.clock import Rng

_FORM: Final = re.compile(r"SWMTKN-1-([0-9a-z]{50})-([0-9a-z]{25})")

#: Base36 digits of a SHA-256: 36**50 exceeds 2**256.
_DIGEST_LENGTH: Final = 50


#: The error for a token whose digest is not that of the cluster's current CA.
FOREIGN: Final = (
    "remote CA does not match fingerprint: this join token belongs to another cluster, or to an "
    "earlier CA of this cluster"
)


class TokenMalformed(InvalidInput):
    code = "token-malformed"


class TokenForeign(NotAllowed):
    """The token is for another CA: that of another cluster, or this one's before a rotation."""

    code, http_status = "token-foreign", 400


class TokenWrong(NotAllowed):
    """The token's secret is wrong, or has been rotated."""

    code, http_status = "token-wrong", 400


class JoinToken(msgspec.Struct, frozen=True):
    digest: str
    secret: str

    def __str__(self) -> str:
        return f"SWMTKN-1-{self.digest}-{self.secret}"


def digest_of(sha256: bytes) -> str:
    """The digest part of a token for a CA whose certificate (DER) hashes to ``sha256``."""
    return base36(int.from_bytes(sha256, "big"), _DIGEST_LENGTH)


def parse(text: str) -> JoinToken:
    """Parse a token. Raises TokenMalformed."""
    match = _FORM.fullmatch(text.strip())
    if match is None:
        raise TokenMalformed(
            "invalid join token: it does not have the form SWMTKN-1-<50 characters>-<25 "
            "characters>",
            advice="copy the whole token that swarmlet join-token worker shows on a manager",
        )
    return JoinToken(match[1], match[2])


def new_token(digest: str, rng: Rng) -> str:
    return str(JoinToken(digest, new_id(rng)))


def new_pair(digest: str, rng: Rng) -> JoinTokens:
    return JoinTokens(worker=new_token(digest, rng), manager=new_token(digest, rng))


def role_of(text: str, tokens: JoinTokens) -> Role:
    """The role that a token grants. Raises TokenMalformed, TokenForeign or TokenWrong.

    Both comparisons are made in constant time, and both are always made.
    """
    token, worker = parse(text), parse(tokens.worker)
    if not hmac.compare_digest(token.digest, worker.digest):
        raise TokenForeign(
            FOREIGN,
            advice="get the current token on a manager of the cluster that you want to join: "
            "swarmlet join-token worker",
        )
    is_worker = hmac.compare_digest(token.secret, worker.secret)
    is_manager = hmac.compare_digest(token.secret, parse(tokens.manager).secret)
    if is_manager:
        return Role.MANAGER
    if is_worker:
        return Role.WORKER
    raise TokenWrong(
        "A valid join token is necessary to join this cluster: this one is wrong or was rotated",
        advice="get the current token on a manager: swarmlet join-token worker",
    )
