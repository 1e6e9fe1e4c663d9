"""The answers of ``/swarm``, ``/info`` and ``/version``."""

from typing import Generic, TypeVar

from swarmlet.model.api.docker.base import SpecForm, Stored, TlsInfo
from swarmlet.model.api_parts import Part, always
from swarmlet.model.specs import ClusterSpec

ClusterForm = TypeVar("ClusterForm")


class ApiJoinTokens(Part, frozen=True):
    worker: str = always("")
    manager: str = always("")


class SwarmObject(Stored, Generic[SpecForm], frozen=True, kw_only=True):
    spec: SpecForm
    tls_info: TlsInfo = always(TlsInfo())
    root_rotation_in_progress: bool = always(default=False)
    default_addr_pool: tuple[str, ...] | None = always(None)
    subnet_size: int = always(0)
    data_path_port: int = always(0)
    #: The cluster was restored from a backup as a trial; an extension of Docker's API.
    rehearsal: bool = False
    #: Not in ``/info``.
    join_tokens: ApiJoinTokens = ApiJoinTokens()


class ApiSwarm(SwarmObject[ClusterSpec], frozen=True, kw_only=True):
    """The reply to ``GET /swarm``, as the command line decodes it."""

    spec: ClusterSpec = ClusterSpec()

    @property
    def has_autolock(self) -> bool:
        config = self.spec.encryption_config
        return config is not None and config.auto_lock_managers


class UnlockKey(Part, frozen=True):
    unlock_key: str = always("")


class RemoteManager(Part, frozen=True):
    node_id: str = always("")
    addr: str = always("")


class SwarmSection(Part, Generic[ClusterForm], frozen=True):
    """The section ``Swarm`` of ``/info``, which describes a node's membership.

    Only a manager sends the last three fields.
    """

    node_id: str = always("")
    node_addr: str = always("")
    local_node_state: str = always("inactive")
    control_available: bool = always(default=False)
    error: str = always("")
    remote_managers: tuple[RemoteManager, ...] | None = always(None)
    nodes: int | None = None
    managers: int | None = None
    cluster: ClusterForm | None = None


class SwarmInfo(SwarmSection[ApiSwarm], frozen=True):
    """The section ``Swarm`` of ``/info`` as commands read it."""

    @property
    def cluster_labels(self) -> dict[str, str]:
        return self.cluster.spec.labels if self.cluster else {}

    @property
    def is_rehearsal(self) -> bool:
        """Whether the cluster was restored only to rehearse a recovery. Only a manager knows."""
        return self.cluster is not None and self.cluster.rehearsal


class ApiInfo(Part, frozen=True):
    """The fields of ``/info`` that swarmlet sets or reads. The engine's others are passed on."""

    id: str = always("")
    name: str = always("")
    os_type: str = ""
    architecture: str = ""
    kernel_version: str = ""
    #: Empty while the engine does not answer.
    server_version: str = always("")
    system_time: str = ""
    warnings: tuple[str, ...] | None = None
    swarm: SwarmInfo = SwarmInfo()


class Component(Part, frozen=True):
    name: str = ""
    version: str = ""
    details: dict[str, object] | None = None


class ApiVersions(Part, frozen=True):
    """The fields of ``/version`` that commands read. The engine's others are passed on."""

    api_version: str = ""
    components: tuple[Component, ...] | None = None

    def version_of(self, component: str) -> str:
        """The version of "swarmlet" or of the "Engine"; "" if the answer does not name it."""
        return next((part.version for part in self.components or () if part.name == component), "")
