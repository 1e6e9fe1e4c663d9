"""The API routes for the grants of stacks, and for checking permissions in advance."""

from typing import Annotated, Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import ApiBody, ApiQuery, Audit, Nothing, Recording, TypedRoute
from swarmlet.model.json_types import Json
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.specs import ConfigSpec, SecretSpec, ServiceSpec

#: The most objects of one kind in a stack that a deployer deploys.
_LIMITED: Final = msgspec.Meta(max_length=1000)


class GrantChange(ApiBody, frozen=True, kw_only=True):
    """A change of a stack's grants: values by the name of their kind."""

    add: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    remove: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    remove_all: bool = False


class NetworkToCreate(NetworkSpec, frozen=True):
    """The body of ``POST /networks/create``."""

    check_duplicate: bool = False


class SecretToCreate(SecretSpec, frozen=True):
    """The body of ``POST /secrets/create``. The check does not need its data."""

    data: str = ""


class ConfigToCreate(ConfigSpec, frozen=True):
    """The body of ``POST /configs/create``. The check does not need its data."""

    data: str = ""


class PlannedStack(ApiBody, frozen=True, kw_only=True):
    """What a deployment would write, push or remove. Its services refer to objects by name."""

    services: Annotated[tuple[ServiceSpec, ...], _LIMITED] = ()
    networks: Annotated[
        tuple[NetworkSpec, ...], _LIMITED, documented_as(list[NetworkToCreate])
    ] = ()
    secrets: Annotated[tuple[SecretSpec, ...], _LIMITED, documented_as(list[SecretToCreate])] = ()
    configs: Annotated[tuple[ConfigSpec, ...], _LIMITED, documented_as(list[ConfigToCreate])] = ()
    images: Annotated[tuple[str, ...], _LIMITED] = ()
    obsolete: Annotated[tuple[str, ...], _LIMITED] = ()


class Changes(ApiBody, frozen=True, kw_only=True):
    """The changes that a command is about to make, for a check of its permissions.

    ``replicas`` has the new numbers by service. ``services`` are changed or removed; the other
    objects are removed.
    """

    services: Annotated[tuple[str, ...], _LIMITED] = ()
    replicas: Annotated[dict[str, int], _LIMITED] = msgspec.field(default_factory=dict)
    networks: Annotated[tuple[str, ...], _LIMITED] = ()
    secrets: Annotated[tuple[str, ...], _LIMITED] = ()
    configs: Annotated[tuple[str, ...], _LIMITED] = ()
    volumes: Annotated[tuple[str, ...], _LIMITED] = ()
    stacks: Annotated[tuple[str, ...], _LIMITED] = ()
    #: The stacks whose volumes are removed too.
    stack_volumes: Annotated[tuple[str, ...], _LIMITED] = ()


class GrantsQuery(ApiQuery, frozen=True):
    #: As in Docker's API. They select nothing; the audit log reads the stack from them.
    filters: str = ""


class GrantReport(ApiBody, frozen=True, kw_only=True):
    stack: str
    kind: str
    value: str
    #: How much of a quota is used; "" for any other kind.
    used: str = ""


class ChangedGrants(ApiBody, frozen=True, kw_only=True):
    warnings: tuple[str, ...]


class DeniedSetting(ApiBody, frozen=True):
    path: str
    reason: str
    remedy: str


class StackCheck(ApiBody, frozen=True):
    """The result of checking whether a deployer may deploy a stack.

    ``denials`` has the first of the denied settings, and ``denial_count`` counts them all.
    ``services`` has each spec as it would be stored; it is empty for an admin. ``warnings`` and
    ``limits`` say how the services would be restricted.
    """

    denials: tuple[DeniedSetting, ...] = ()
    denial_count: int = 0
    services: Annotated[tuple[Json, ...], documented_as(list[ServiceSpec])] = ()
    warnings: tuple[str, ...] = ()
    limits: str = ""


_DEPLOY: Final = Permission.DEPLOY
_STACK: Final = "/swarmlet/stacks/{name}"

LIST: Final = TypedRoute(
    "GET", "/swarmlet/grants", Permission.VIEW, GrantsQuery, list[GrantReport], "0.3"
)
CHANGE: Final = TypedRoute(
    "POST",
    f"{_STACK}/grants",
    Permission.ADMIN,
    GrantChange,
    ChangedGrants,
    "0.3",
    audit=Audit(shows=("Add", "Remove", "RemoveAll")),
)
CHECK_STACK: Final = TypedRoute(
    "POST",
    f"{_STACK}/check",
    _DEPLOY,
    PlannedStack,
    StackCheck,
    "0.3",
    audit=Audit(keeps=Recording.REFUSALS),
)
CHECK_CHANGES: Final = TypedRoute(
    "POST",
    "/swarmlet/changes/check",
    _DEPLOY,
    Changes,
    Nothing,
    "0.4",
    204,
    audit=Audit(
        keeps=Recording.REFUSALS,
        shows=(
            "Services",
            "Replicas",
            "Networks",
            "Secrets",
            "Configs",
            "Volumes",
            "Stacks",
            "StackVolumes",
        ),
    ),
)
