"""Object IDs, the rule for service names, and generated names for unnamed services."""

import re
from typing import Final

from swarmlet.runtime.clock import Rng

# --- identifiers --------------------------------------------------------------------------------

_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"

#: Length of every object's identifier; clients check it (Docker's swarm identifiers).
ID_LENGTH: Final = 25

#: 36**25 exceeds 2**128: an identifier holds 128 random bits, as swarmkit's do.
_ID_BITS: Final = 128

#: An engine's ID of a container or of an exec instance.
ENGINE_ID: Final = re.compile("[0-9a-f]{64}")

#: Length of a short ID, which clients show and engines use as a container's host name.
SHORT_ID: Final = 12

#: Maximum length of a service name, as for a DNS label.
MAX_NAME_LENGTH: Final = 63

_SERVICE_NAME: Final = re.compile(r"[a-zA-Z0-9]([a-zA-Z0-9_-]{0,61}[a-zA-Z0-9])?")


def base36(number: int, length: int) -> str:
    digits = []
    while number:
        number, rest = divmod(number, 36)
        digits.append(_DIGITS[rest])
    return "".join(reversed(digits)).rjust(length, "0")


def new_id(rng: Rng) -> str:
    """Return a fresh identifier: 25 characters of [0-9a-z]."""
    return base36(rng.getrandbits(_ID_BITS), ID_LENGTH)


def is_service_name(name: str) -> bool:
    """Whether ``name`` may name a service: one DNS label of at most 63 characters (moby's rule)."""
    return _SERVICE_NAME.fullmatch(name) is not None


# --- generated names ----------------------------------------------------------------------------
# Clients leave the naming of an unnamed service to the daemon, as with Docker.

_ADJECTIVES: Final = (
    "agile amber ample awake bold brave brisk calm candid clever cosy crisp curious daring"
    " fair frank gentle glad golden handy happy honest jolly keen kind lively loyal lucky"
    " neat nimble noble patient polite proud quick quiet serene sharp steady sunny swift tidy warm"
)
_NOUNS: Final = (
    "badger bat beaver bee bison boar cat cod crane cricket crow deer dolphin dove duck eagle egret"
    " elk falcon ferret finch fox frog gannet goat goose hare hawk hedgehog heron ibex jay kite"
    " lemur lion llama lynx magpie marten mole moose newt orca osprey otter owl panda perch pike"
)


def generate_name(ident: str) -> str:
    """A name such as ``calm_otter``, derived from an ID. There are about two thousand."""
    adjectives, nouns = _ADJECTIVES.split(), _NOUNS.split()
    rest, noun_index = divmod(int(ident, 36), len(nouns))
    return f"{adjectives[rest % len(adjectives)]}_{nouns[noun_index]}"
