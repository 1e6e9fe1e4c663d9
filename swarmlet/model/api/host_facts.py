"""The facts about a machine that the host checks evaluate.

They travel as JSON between nodes, so each may be missing. None or empty means "not probed".
"""

from typing import Annotated, Final, Literal

import msgspec

from swarmlet.model.access.roles import Permission
from swarmlet.model.address_conflicts import AddressConflict
from swarmlet.model.api_parts import documented_as
from swarmlet.model.api_routes import Nothing, TypedRoute
from swarmlet.model.diagnostics import FirewallBlock
from swarmlet.model.encryption import Encryption
from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.runtime.clock import Instant


class _Facts(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The base of all fact types; their JSON keys are in PascalCase, like the Engine API's."""


class EngineFacts(_Facts, frozen=True, kw_only=True):
    """Facts about a machine's engine. ``error`` is why it does not answer, ``advice`` the remedy.

    ``hangs``: it accepts connections but does not respond. ``oldest`` is the oldest supported
    version, or "" if ``api`` decides.

    ``swarm`` is its state in a Docker Swarm, "" or ``inactive`` if it is in none. ``firewall`` is
    its firewall backend, if it reports one.
    """

    error: str = ""
    advice: str = ""
    hangs: bool = False
    name: str = "Docker Engine"
    version: str = ""
    oldest: str = ""
    api: str = ""
    swarm: str = ""
    is_manager: bool = False
    root_dir: str = ""
    image_dirs: tuple[str, ...] = ()
    firewall: str = ""


class PortFacts(_Facts, frozen=True, kw_only=True):
    """A port of this host that a node needs. ``taken_by`` is a program that has it already."""

    number: int
    taken_by: str = ""


class DiskFacts(_Facts, frozen=True, kw_only=True):
    """The free bytes of a file system, and its free inodes in ``files`` (-1: unlimited).

    ``read_only``: it is mounted read-only, as the kernel does after an error.
    """

    path: str
    free: int
    files: int = -1
    read_only: bool = False


class MembershipFacts(_Facts, frozen=True, kw_only=True):
    """A node's cluster membership. ``state``: ``inactive``, ``active``, ``error`` or ``locked``.

    ``address`` is its advertised address, ``address_trouble`` why others may not reach it.
    ``seeks_leader_at`` are the addresses that it tries while disconnected. ``issued`` and
    ``expires`` date its certificate, ``authority_expires`` the CA's. Only managers set the rest:
    the numbers of ``managers``, ``reachable`` managers and ``nodes``, ``has_leader`` and
    ``autolock``. ``missed_at`` is the address at which others cannot connect to this manager;
    ``missed`` are other managers that answer but accept no connections.
    """

    state: Annotated[
        str, documented_as(Literal["inactive", "pending", "active", "error", "locked"])
    ] = "inactive"
    error: str = ""
    address: str = ""
    address_trouble: str = ""
    seeks_leader_at: tuple[str, ...] = ()
    issued: Instant = Instant(0)
    expires: Instant = Instant(0)
    authority_expires: Instant = Instant(0)
    managers: int = 0
    reachable: int = 0
    nodes: int = 0
    has_leader: bool = False
    autolock: bool = False
    #: Whether the cluster orders certificates by the DNS challenge.
    needs_lego: bool = False
    missed_at: str = ""
    missed: tuple[str, ...] = ()
    #: Nodes whose promotion or demotion is not complete, and the role that they are to get.
    changing_roles: dict[str, str] = {}
    #: Directories with the Raft logs from this node's earlier times as a manager.
    set_aside: tuple[str, ...] = ()

    @property
    def is_member(self) -> bool:
        """Whether this machine belongs to a cluster, even if it is locked or has an error."""
        return self.state != "inactive"


class LegoFacts(_Facts, frozen=True, kw_only=True):
    """The result of testing one domain's DNS challenge with lego, the ACME client."""

    summary: str = ""
    is_checked: bool = True
    fails: bool = False
    advice: str = ""


class ReachFacts(_Facts, frozen=True, kw_only=True):
    """The results of connectivity tests between this node and the other nodes (``peers``).

    ``reached``: a peer could connect to this node at ``tried_at`` ("" if none tried). ``answering``
    counts the peers that reply over the overlay network; ``silent``, ``silent_tunnels`` and
    ``obstacles`` name the others. Traffic to ``public`` peers is unencrypted and uses a public
    address. ``other_addresses`` are this node's alternatives to ``data_address``. ``not_ready`` and
    ``outdated`` peers may not apply the cluster's ``encryption``.
    """

    tried_at: str = ""
    reached: bool = False
    data_address: str = ""
    other_addresses: dict[str, str] = {}
    behind_nat: bool = False
    encryption: Encryption = Encryption.OFF
    peers: int = 0
    answering: int = 0
    silent: tuple[str, ...] = ()
    silent_tunnels: tuple[str, ...] = ()
    obstacles: dict[str, str] = {}
    #: For each of ``obstacles``, a :class:`..paths.ObstacleKind` or one that only a newer node
    #: knows. Nodes up to 0.4 send none.
    obstacle_kinds: dict[str, str] = {}
    public: tuple[str, ...] = ()
    not_ready: tuple[str, ...] = ()
    outdated: tuple[str, ...] = ()


class TaskCapFacts(_Facts, frozen=True, kw_only=True):
    """The most memory and processes that a node's tasks can have together; 0 for no limit.

    ``obstacle`` is why a limit could not be set. ``outside`` counts the containers whose cgroup
    also holds programs of the machine, and so can have none.
    """

    memory: int = 0
    processes: int = 0
    obstacle: str = ""
    outside: int = 0


class HostFacts(_Facts, frozen=True, kw_only=True):
    """All facts about a machine that ``doctor`` checks.

    ``missing`` are programs that are not installed. ``refused`` has the kernel's error for each
    feature that failed in a test namespace; None if no test was possible. ``refusals`` and
    ``suspects`` are firewalls, as in :class:`swarmlet.model.diagnostics.NodeCheck`. ``subnets`` are
    used by the machine itself, ``pools`` by overlay networks. ``daemon`` is the daemon's version:
    "" if none answers, None if it was not probed. ``remains``: a node's state is on the disk.
    ``unit``: systemd has the unit swarmletd. ``packager`` is the system's package manager.
    ``past_firewall`` are services that are open to all IPv6 clients, though DOCKER-USER refuses
    some IPv4 packets. ``blocks_transit``: the node forwards only the packets of containers.
    ``forwards_at_boot``: a file of settings switches ``ip_forward`` on.
    """

    hostname: str = ""
    root: bool = True
    kernel: str = ""
    cgroups: int = 0
    limits_memory: bool = True
    engine: EngineFacts = EngineFacts()
    missing: tuple[str, ...] = ()
    refused: dict[str, str] | None = None
    control_port: PortFacts = PortFacts(number=DEFAULT_CONTROL_PORT)
    data_port: PortFacts = PortFacts(number=DEFAULT_DATA_PORT)
    refusals: tuple[FirewallBlock, ...] = ()
    suspects: tuple[str, ...] = ()
    past_firewall: tuple[str, ...] = ()
    ip_forward: bool | None = None
    forwards_at_boot: bool = True
    blocks_transit: bool = False
    #: Whether this manager can order by the DNS challenge, by domain. Daemons before 0.5 omit it.
    lego: dict[str, LegoFacts] = {}
    clock_synchronized: bool | None = None
    disks: tuple[DiskFacts, ...] = ()
    memory: int = 0
    memory_free: int = 0
    #: None while no task runs. Daemons before 0.7 omit it.
    task_cap: TaskCapFacts | None = None
    taken_addresses: tuple[str, ...] = ()
    subnets: tuple[str, ...] = ()
    #: The worst overlap of ``subnets`` with this node's cluster. Daemons before 0.6 omit it.
    address_conflict: AddressConflict | None = None
    #: The services that publish a port of this machine's ssh server. Daemons before 0.6 omit it.
    on_ssh_port: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    daemon: str | None = None
    remains: bool = False
    unit: bool = True
    packager: str = "apt-get"
    member: MembershipFacts = MembershipFacts()
    reach: ReachFacts = ReachFacts()


HOST_FACTS: Final = TypedRoute("GET", "/swarmlet/host", Permission.ADMIN, Nothing, HostFacts, "0.1")
