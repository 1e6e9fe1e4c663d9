"""The stored grants of a stack. :mod:`.grant_kinds` defines their kinds and values."""

from typing import Final

import msgspec

from swarmlet.model.grant_kinds import GrantKind


class StackGrants(msgspec.Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The canonical values of a stack's grants, by the name of their kind.

    ``version`` is the index of the last change. Under a quota, a deployer's write of a service is
    such a change too, so that two writes cannot both take the same remainder.
    """

    values: dict[str, tuple[str, ...]] = {}
    version: int = 0
    #: The names of the services that a deployer has written. Nodes check the volumes of these.
    confined: tuple[str, ...] = ()

    def of(self, kind: GrantKind) -> tuple[str, ...]:
        return self.values.get(kind.name, ())

    def allows(self, kind: GrantKind, text: str) -> bool:
        """Whether a grant covers a requested value. No grant covers a malformed one."""
        try:
            requested = kind.canonical(text)
        except ValueError:
            return False
        return any(kind.covers(value, requested) for value in self.of(kind))


NO_GRANTS: Final = StackGrants()
