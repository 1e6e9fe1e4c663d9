"""The routes that list and remove the volumes of all nodes."""

from typing import Final

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.api_routes import ApiBody, ApiQuery, Nothing, TypedRoute
from swarmlet.model.volumes.reports import StackData, VolumeRemoval


class ProtectionProblem(ApiBody, frozen=True):
    message: str
    advice: str = ""

    @property
    def line(self) -> str:
        return "; ".join(filter(None, (self.message, self.advice)))


class VolumeProtection(ApiBody, frozen=True, kw_only=True):
    """When a managed volume was last copied, backed up and verified, and its problems.

    A time is "" if that has never happened.
    """

    copied_at: str = ""
    backed_up_at: str = ""
    #: If that backup was made without a pause: "unchanged", "changing" or "only-dump". Since 0.7.
    unpaused: str = ""
    verified_at: str = ""
    #: A sentence with the ages of the newest copy, backup and verification.
    at_risk: str = ""
    problems: tuple[ProtectionProblem, ...] = ()


class GroupProtection(VolumeProtection, frozen=True):
    """The status of the copies and backups of volumes that stay together on a node."""

    names: tuple[str, ...]
    node: str


class ListedVolume(ApiBody, frozen=True, kw_only=True):
    """A volume, or its copy, on one node."""

    name: str
    node: str
    node_id: str
    #: Such as "primary", "copy", "local" or "set aside"; or the kind of its storage.
    role: str
    driver: str = "local"
    labels: dict[str, str] = msgspec.field(default_factory=dict)
    services: tuple[str, ...] = ()
    #: In bytes; None if it was not measured.
    size: int | None = None
    created_at: str = ""
    updated_at: str = ""
    status: str = ""
    #: Only for the primary of a managed volume.
    protection: VolumeProtection | None = None

    @property
    def problems(self) -> tuple[ProtectionProblem, ...]:
        return self.protection.problems if self.protection else ()


class VolumeListQuery(ApiQuery, frozen=True):
    #: Measure the volumes, for which each node walks through all their files.
    size: bool = False


class VolumeListing(ApiBody, frozen=True, kw_only=True):
    volumes: tuple[ListedVolume, ...] = ()
    #: The names of the nodes that are up, but have not listed their volumes.
    silent_nodes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class ReplacementSource(ApiBody, frozen=True, kw_only=True):
    """Data that could replace a lost volume, and the command line that would use it."""

    kind: str
    node: str
    data_at: str
    command: str


class VolumeDetails(ApiBody, frozen=True, kw_only=True):
    name: str
    #: The node of a managed volume's primary.
    node: str = ""
    #: The volumes that stay together, with this one.
    group: tuple[str, ...] = ()
    status: tuple[str, ...] = ()
    sources: tuple[ReplacementSource, ...] = ()
    locations: tuple[ListedVolume, ...] = ()
    warnings: tuple[str, ...] = ()


class VolumeRemovalQuery(ApiQuery, frozen=True):
    #: The node whose volume is meant, if several have one of this name.
    node: str = ""
    #: Remove it although a service mounts it, or a node with its data is down.
    force: bool = False


class StackVolumesQuery(ApiQuery, frozen=True):
    #: The volumes that a restore has made and that go too, separated by commas.
    restored: str = ""


_VOLUME: Final = "/swarmlet/volumes/{name}"
_OF_STACK: Final = "/swarmlet/stacks/{name}/volumes"
_VIEW: Final = Permission.VIEW
_OPERATE: Final = Permission.OPERATE

LIST_VOLUMES: Final = TypedRoute(
    "GET", "/swarmlet/volumes", _VIEW, VolumeListQuery, VolumeListing, "0.2"
)
SHOW_VOLUME: Final = TypedRoute("GET", _VOLUME, _VIEW, Nothing, VolumeDetails, "0.2")
REMOVE_VOLUME: Final = TypedRoute(
    "DELETE", _VOLUME, _OPERATE, VolumeRemovalQuery, Nothing, "0.2", 204
)
LIST_PROTECTION: Final = TypedRoute(
    "GET", "/swarmlet/volume-protection", _VIEW, Nothing, list[GroupProtection], "0.3"
)
SERVICES_AT_RISK: Final = TypedRoute(
    "GET", "/swarmlet/services-at-risk", _VIEW, Nothing, list[str], "0.5"
)
LIST_STACK_DATA: Final = TypedRoute("GET", _OF_STACK, _OPERATE, Nothing, list[StackData], "0.5")
REMOVE_STACK_VOLUMES: Final = TypedRoute(
    "DELETE", _OF_STACK, _OPERATE, StackVolumesQuery, list[VolumeRemoval], "0.1"
)
REMOVE_STACK_VOLUME: Final = TypedRoute(
    "DELETE", _OF_STACK + "/{volume}", _OPERATE, Nothing, list[VolumeRemoval], "0.5"
)
