"""The roles of API clients, the permissions of routes, and the caller of a request."""

import enum
from collections.abc import Mapping
from typing import Final

import msgspec

from swarmlet.model.access import stack_patterns
from swarmlet.model.naming import COPY_OF_LABEL, STACK_LABEL


class ClientRole(enum.StrEnum):
    VIEWER = "viewer"
    DEPLOYER = "deployer"
    ADMIN = "admin"


class Permission(enum.Enum):
    #: Any role. The response has only objects of the caller's stacks.
    VIEW = enum.auto()
    #: An admin, or a viewer of all stacks. The response is about the whole cluster.
    VIEW_ALL = enum.auto()
    #: An admin, or a deployer within its stacks.
    DEPLOY = enum.auto()
    #: Like DEPLOY, but no deploy-only client. It is needed to enter tasks and to remove data.
    OPERATE = enum.auto()
    #: An admin.
    ADMIN = enum.auto()


class Caller(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The sender of a request, and its rights.

    ``name`` and ``address`` are "" on the daemon's own socket. ``stacks`` limits a viewer or a
    deployer, by names or patterns; a viewer without stacks sees all of them. ``serial`` is that of
    its certificate.
    """

    role: ClientRole
    name: str = ""
    stacks: tuple[str, ...] = ()
    deploy_only: bool = False
    address: str = ""
    serial: str = ""

    @property
    def is_admin(self) -> bool:
        return self.role is ClientRole.ADMIN

    @property
    def sees_all_stacks(self) -> bool:
        """Whether the caller sees the objects of every stack, and those outside of stacks."""
        return self.is_admin or (self.role is ClientRole.VIEWER and not self.stacks)

    def sees_stack(self, stack: str) -> bool:
        """Whether the caller sees the objects of a stack; "" means objects outside of stacks."""
        return self.sees_all_stacks or self.has_stack(stack)

    def has_stack(self, stack: str) -> bool:
        """Whether a stack is one of those to which the caller is limited."""
        return stack_patterns.any_matches(self.stacks, stack)

    def has_all_of(self, selector: str) -> bool:
        """Whether the caller has this stack, or all stacks of this pattern."""
        return any(stack_patterns.includes(own, selector) for own in self.stacks)

    def has_any_of(self, selector: str) -> bool:
        """Whether the grants of a stack or a pattern apply to one of the caller's stacks."""
        return any(stack_patterns.intersect(own, selector) for own in self.stacks)

    def sees(self, labels: Mapping[str, str]) -> bool:
        """Whether the caller sees an object. The copy in a rehearsal is seen with its original."""
        return self.sees_stack(labels.get(STACK_LABEL, "")) or (
            COPY_OF_LABEL in labels and self.has_stack(labels[COPY_OF_LABEL])
        )

    def describe_stacks(self) -> str:
        """The caller's stacks in a message: ``stack shop``, or ``stacks blog, shop``."""
        has_many = len(self.stacks) > 1 or any(map(stack_patterns.is_pattern, self.stacks))
        noun = "stacks" if has_many else "stack"
        return f"{noun} {', '.join(self.stacks)}"

    def has(self, permission: Permission) -> bool:
        if self.is_admin or permission is Permission.VIEW:
            return True
        if permission is Permission.VIEW_ALL:
            return self.sees_all_stacks
        may_operate = permission is Permission.OPERATE and not self.deploy_only
        return self.role is ClientRole.DEPLOYER and (permission is Permission.DEPLOY or may_operate)


#: The caller on the daemon's own socket, which ssh also uses.
LOCAL_ADMIN: Final = Caller(role=ClientRole.ADMIN)
