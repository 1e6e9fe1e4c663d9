"""The facts about a machine that the host checks evaluate.

They travel as JSON between nodes, so each may be missing. None or empty means "not probed".
"""

import msgspec

from swarmlet.model.diagnostics import FirewallBlock
from swarmlet.model.encryption import Encryption
from swarmlet.model.networks import DEFAULT_CONTROL_PORT, DEFAULT_DATA_PORT
from swarmlet.runtime.clock import Instant


class _Facts(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """Spelled as the Engine API spells things."""


class EngineFacts(_Facts, frozen=True, kw_only=True):
    """The engine. ``error`` is why it does not answer, ``advice`` the way out.

    One that ``hangs`` takes connections, and says nothing. ``oldest`` is the first version that
    will do, "" where that is for ``api`` to say.

    ``swarm`` is its own part in a swarm of Docker's, "" or ``inactive`` where it has none.
    ``firewall`` is where it keeps its rules, as far as it says that.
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
    firewall: str = ""


class PortFacts(_Facts, frozen=True, kw_only=True):
    """A port of this host that a node needs. ``taken_by`` is a program that has it already."""

    number: int
    taken_by: str = ""


class DiskFacts(_Facts, frozen=True, kw_only=True):
    """Room where something is kept, in bytes. ``files`` is how many more it can hold, -1: any.

    ``read_only``: nothing can be written there, as after an error the kernel has it.
    """

    path: str
    free: int
    files: int = -1
    read_only: bool = False


class MembershipFacts(_Facts, frozen=True, kw_only=True):
    """This node's part in its cluster. ``state``: ``inactive``, ``active``, ``error``, ``locked``.

    ``address`` is the one that it advertises, ``address_trouble`` why others may not reach it.
    ``seeks_leader_at`` are the addresses that it tries while it has no session.
    ``issued`` and ``expires`` are its certificate's, ``authority_expires`` is its CA's. Only
    managers know the rest: how many managers
    there are, how many of them answer, how many nodes, whether one leads, whether autolock is on;
    ``missed_at``, the address at which others do not get through to this one; and which others
    answer though they are ``missed`` at theirs.
    """

    state: str = "inactive"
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
    missed_at: str = ""
    missed: tuple[str, ...] = ()
    #: Nodes whose promotion or demotion is not complete, and the role that they are to get.
    changing_roles: dict[str, str] = {}
    #: Folders with logs that this node had as a manager.
    set_aside: tuple[str, ...] = ()

    @property
    def is_member(self) -> bool:
        """Whether this machine is a node, well or not."""
        return self.state != "inactive"


class ReachFacts(_Facts, frozen=True, kw_only=True):
    """What a node found when it probed its ready ``peers``, and had one of them connect to it.

    That one ``reached`` it at ``tried_at``, or not; "" if none tried. Peers are ``answering``
    through the overlay, are ``silent`` (or their tunnels are), or have ``obstacles``, by name.
    Those in ``public`` get unencrypted packets from or at a public address. ``other_addresses``,
    with their interfaces, are those that swarmlet did not choose for ``data_address``.
    ``not_ready`` and ``outdated`` peers may not follow the cluster's ``encryption``.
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
    public: tuple[str, ...] = ()
    not_ready: tuple[str, ...] = ()
    outdated: tuple[str, ...] = ()


class HostFacts(_Facts, frozen=True, kw_only=True):
    """What was found.

    ``missing`` are programs that are not installed. ``refused`` is what the kernel would not make
    in a network namespace of its own, and what it said; None: that could not be tried.
    ``refusals`` and ``suspects`` are firewalls, as in
    :class:`swarmlet.model.diagnostics.NodeCheck`. ``subnets`` are those that the machine uses
    itself, ``pools`` where overlay networks get theirs. ``daemon`` is the version of the daemon, ""
    where none answers, None where that was not tried; ``remains``: a node's state is on the disk.
    ``unit``: systemd has the unit swarmletd. ``packager`` installs packages of the system.
    ``past_firewall`` are services whose IPv6 clients nothing limits, though DOCKER-USER refuses
    some IPv4 packets. ``blocks_transit``: the node forwards only the packets of containers.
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
    blocks_transit: bool = False
    clock_synchronized: bool | None = None
    disks: tuple[DiskFacts, ...] = ()
    memory: int = 0
    memory_free: int = 0
    taken_addresses: tuple[str, ...] = ()
    subnets: tuple[str, ...] = ()
    pools: tuple[str, ...] = ()
    daemon: str | None = None
    remains: bool = False
    unit: bool = True
    packager: str = "apt-get"
    member: MembershipFacts = MembershipFacts()
    reach: ReachFacts = ReachFacts()
