"""The reasons for refusing a deployer's request, and the context that access rules receive."""

import shlex
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from swarmlet.control.access.ownership import Owners
from swarmlet.model.access.grants import GrantKind
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state.access import grants_of
from swarmlet.state.store import StoreView

#: A message lists this many denials, and counts the others.
MAX_LISTED: Final = 30

_MAX_TEXT: Final = 200

ADMIN_ONLY: Final = "only an admin can deploy this"


class Denial(NamedTuple):
    """Why a deployer may not ask for a field. ``path`` is spelled as in the API.

    ``remedy`` is the command that would grant it, or another way out.
    """

    path: str
    reason: str
    remedy: str = ADMIN_ONLY
    #: The name of the object that has the field, if the request has several objects.
    subject: str = ""
    #: The kind and the canonical value of the grant that would allow the field, if one would.
    grant: tuple[GrantKind, str] | None = None

    def of(self, name: str) -> "Denial":
        """A copy of the denial whose path is prefixed with the object's name."""
        return self._replace(path=f"{name}: {self.path}", subject=name)

    def __str__(self) -> str:
        return f"{shorten(self.path)}: {self.reason} ({self.remedy})"


Denials = Iterator[Denial]


def shorten(text: str) -> str:
    return text if len(text) <= _MAX_TEXT else f"{text[: _MAX_TEXT - 1]}…"


def describe(denials: Sequence[Denial]) -> str:
    parts = [str(denial) for denial in denials[:MAX_LISTED]]
    rest = len(denials) - MAX_LISTED
    if rest > 0:
        parts.append(f"and {rest} more")
    return "; ".join(parts)


def grant_remedy(stack: str, kind: GrantKind, value: str) -> str:
    """The command that grants a value, for a denial; or why no grant can cover it."""
    try:
        option = kind.option(kind.canonical(value))
    except ValueError:
        return ADMIN_ONLY
    return f"an admin can allow it: swarmlet grant add {shlex.quote(stack)} {option}"


class StackScope:
    """The context of an access rule: a stack, its grants, the state, and any spec to check."""

    def __init__(self, view: StoreView, stack: str, spec: ServiceSpec | None = None) -> None:
        self.view = view
        self.stack = stack
        self.spec = spec or ServiceSpec()
        self.grants = grants_of(view, stack)
        self.owners = Owners(view, stack)

    @classmethod
    def of(cls, view: StoreView, spec: ServiceSpec) -> "StackScope":
        return cls(view, stack_of(spec), spec)

    def owns(self, kind: GrantKind, name: str) -> bool:
        return self.owners.owner(kind, name) == self.stack

    def require(self, kind: GrantKind, value: str, path: str, reason: str) -> Denials:
        """Yield a denial unless a grant covers the value."""
        if self.grants.allows(kind, value):
            return
        try:
            grant = (kind, kind.canonical(value))
        except ValueError:
            grant = None
        yield Denial(path, reason, grant_remedy(self.stack, kind, value), grant=grant)
