"""The form of nodes in the replies of Docker's API."""

from typing import Final

from msgspec import field

from swarmlet.model.api.docker.base import Kind, Stored, TlsInfo
from swarmlet.model.api_parts import Part, always
from swarmlet.model.specs import Platform, Resources


class ApiNodeSpec(Part, frozen=True):
    """A :class:`swarmlet.model.specs.NodeSpec` whose role and availability may be any word."""

    name: str = ""
    labels: dict[str, str] = always({})
    role: str = ""
    availability: str = ""


class ApiPlugin(Part, frozen=True):
    type: str = always("")
    name: str = always("")


class ApiEngine(Part, frozen=True):
    """The container engine of a node. Its fields are empty until the node has reported them."""

    engine_version: str | None = None
    labels: dict[str, str] = field(default_factory=dict)
    plugins: tuple[ApiPlugin, ...] | None = None


class ApiDescription(Part, frozen=True):
    hostname: str = ""
    platform: Platform = always(Platform())
    resources: Resources = always(Resources())
    engine: ApiEngine = always(ApiEngine())
    tls_info: TlsInfo = always(TlsInfo())


class ApiNodeStatus(Part, frozen=True):
    state: str = ""
    message: str = ""
    cause: str = ""
    addr: str = ""


class ApiManagerStatus(Part, frozen=True):
    leader: bool = False
    reachability: str = ""
    addr: str = always("")


NO_MANAGER: Final = ApiManagerStatus()


class UnreachedNode(Part, frozen=True):
    hostname: str = always("")
    reason: str = always("")


class ApiConnectivity(Part, frozen=True):
    behind_nat: bool = always(default=False, name="BehindNAT")
    unreached: tuple[UnreachedNode, ...] = always(())


class ApiNode(Stored, frozen=True):
    spec: ApiNodeSpec = ApiNodeSpec()
    description: ApiDescription = ApiDescription()
    status: ApiNodeStatus = ApiNodeStatus()
    manager_status: ApiManagerStatus = NO_MANAGER
    #: Only if it is behind NAT or cannot reach other nodes; an extension of Docker's API.
    connectivity: ApiConnectivity | None = None

    @property
    def name(self) -> str:
        return self.description.hostname or self.id

    @property
    def cause(self) -> str | None:
        """Why the node is not ready, or what is wrong with it: a :class:`.objects.NodeCause`."""
        if self.status.cause:
            return self.status.cause
        if not self.status.message:
            return None
        from swarmlet.model import older_texts  # noqa: PLC0415 - it imports all stored objects

        is_ready = self.status.state == "ready"
        return older_texts.node_cause(self.status.message, is_ready=is_ready)


NODES: Final = Kind("/nodes", ApiNode)
