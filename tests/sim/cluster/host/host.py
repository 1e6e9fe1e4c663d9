"""The state of a machine's operating system, which a test may change at any time."""

from msgspec.structs import replace
from swarmlet.model.api.host_facts import DiskFacts, EngineFacts, HostFacts
from swarmlet.model.disks import DiskSpace

from tests.sim.cluster.host.storage import EngineStorage

GIB = 1 << 30


class Host:
    """An operating system that has no fault until a test gives it one."""

    def __init__(self, machine) -> None:
        #: What the probes of ``doctor`` find. The daemon adds what it knows itself.
        self.facts = HostFacts(
            hostname=machine.name,
            kernel="6.1.0",
            cgroups=2,
            engine=EngineFacts(version="20.10", api="1.41", swarm="inactive"),
            refused={},
            ip_forward=True,
            clock_synchronized=True,
            disks=(DiskFacts(path="/var/lib/swarmlet", free=50 * GIB),),
            memory=8 * GIB,
            memory_free=4 * GIB,
        )
        self.disk_space = DiskSpace(path="/", size=100 * GIB, free=50 * GIB)
        self.storage = EngineStorage(machine.engine)
        self.interfaces = []
        #: The daemon's own settings, which it reads when it starts.
        self.settings: dict[str, str] = {}
        #: TCP ports at which other programs listen.
        self.taken_ports: set[int] = set()
        #: The network devices whose packets a firewall drops.
        self.blocked_devices: set[str] = set()
        #: Where the kernel differs from the plan, until a repair.
        self.drift: list[str] = []
        #: The error with which the kernel refuses rules.
        self.kernel_error = ""
        #: Why the DNS server does not work, until its restart.
        self.dns_error = ""

    def change_facts(self, **changes) -> None:
        self.facts = replace(self.facts, **changes)
