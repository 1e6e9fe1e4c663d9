"""The device names, marks, table numbers and priorities that forwarding uses on the host.

They are chosen not to collide with other software. None may change: nodes of two versions must
understand each other's packets.
"""

from typing import Final

#: The VXLAN device of a node, for all networks that are not encrypted.
DEVICE: Final = "swl0"
BRIDGE_PREFIX: Final = "sl-"

#: The VXLAN device for all encrypted networks, and the WireGuard interfaces that carry its packets.
ENCRYPTED_DEVICE: Final = "swl1"
LANE_DEVICES: Final = ("swlw0", "swlw1")
OUR_DEVICES: Final = frozenset({DEVICE, ENCRYPTED_DEVICE, *LANE_DEVICES})

#: The protocols that ports can be published for.
PROTOCOL_NUMBERS: Final = {"tcp": 6, "udp": 17, "sctp": 132}

#: VXLAN network identifiers.
VNI: Final = 7001
ENCRYPTED_VNI: Final = 7002

#: The bytes that VXLAN adds to a packet (outer IPv4, UDP, VXLAN, inner Ethernet header), and the
#: bytes that WireGuard adds on top.
VXLAN_OVERHEAD: Final = 50
ENCRYPTION_OVERHEAD: Final = 80

#: The ``proto`` number that identifies our routes and rules. It is unassigned in rt_protos.
PROTOCOL: Final = 94

#: The priority of our first policy rule unless other programs have earlier ones, and how many
#: priorities we take. Versions up to 0.2 used 2000 to 2003 and 7000 to 7002.
FIRST_RULE: Final = 6990
RULE_PRIORITIES: Final = 5

#: Each peer has a routing table for replies, and one for those of encrypted networks. Peers'
#: numbers end at 4095.
FIRST_TABLE: Final = 7000
FIRST_ENCRYPTED_TABLE: Final = 12_000

#: nft tables ``ip swarmlet`` and ``bridge swarmlet``.
TABLE: Final = "swarmlet"

#: The netfilter log group that reports clients of sleeping services.
LOG_GROUP: Final = 7001
#: The group that reports new connections to the tasks of other nodes.
CONNECTION_LOG_GROUP: Final = 7002

#: Bits of packet marks and connection marks; docs/design/net.md lists those of other programs.
#: wg-quick copies connection marks to packets, so no connection may have the bit REPLY.
#: Connection: accepted by our rules; our iptables rules match this bit.
ACCEPTED: Final = 0x1000_0000
#: Connection: to a published port.
PUBLISHED: Final = 0x2000_0000
#: Connection: accepted, with one end outside the cluster's networks, not through our ports.
EXTERNAL: Final = 0x0100_0000
#: Connection: to a published port that has no backend.
EMPTY: Final = 0x4000_0000
#: Packet: redirected inside a bridge (bridge-nf-call-iptables); connections use the bit for EMPTY.
REDIRECTED: Final = 0x4000_0000
#: Packet: a probe to one end of an idle connection; connections use the bit for PUBLISHED.
CLIENT_PROBE: Final = 0x2000_0000
#: A TCP packet of a readiness check, and its connection, which is not a client's.
CHECK_PACKET: Final = 0x1000_0000
CHECK: Final = 0x0800_0000
#: Packet or connection: forbidden by a network policy.
REFUSED: Final = 0x0400_0000
#: Packet. COUNTING: a connection's first, within one chain. JUDGED: allowed to reach a container.
COUNTING: Final = 0x0800_0000
JUDGED: Final = COUNTING
#: Packet: a reply on its way back to the client's entry node. Only with this bit are the next two
#: valid: the entry node's number, and whether the network is encrypted.
REPLY: Final = 0x0200_0000
ENTRY: Final = 0x0000_0FFF
ENCRYPTED: Final = 0x0000_1000

#: The iptables chain of forwarded packets, and the operator's chain, which the engine calls first.
FORWARD_CHAIN: Final = "FORWARD"
ENGINE_CHAIN: Final = "DOCKER-USER"

#: The table of the family ``ip`` that Docker Engine 29 has in place of its iptables chains, if it
#: is started with ``firewall-backend=nftables``.
ENGINE_TABLE: Final = "docker-bridges"

#: The place of the rule for connections within the cluster, which the operator's rules do not see.
BEFORE_ENGINE_CHAIN: Final = f"{FORWARD_CHAIN}, before {ENGINE_CHAIN}"

#: The chain in which engines before 28 drop packets from one bridge to another. For each new
#: network they move it in front of our rule in FORWARD.
ISOLATION_CHAIN: Final = "DOCKER-ISOLATION-STAGE-1"

#: The chain in which Tailscale drops packets from 100.64.0.0/10, where our nodes' addresses are.
TAILSCALE_CHAIN: Final = "ts-input"

#: The iptables chain of packets to this host.
INPUT_CHAIN: Final = "INPUT"
TUNNEL_INPUT: Final = "tunnels in INPUT"

#: The chain in which Docker Engine 28 and newer drop packets from other hosts to a container, if an
#: older engine created its network.
RAW_CHAIN: Final = "raw PREROUTING"

#: Sets of the addresses to which flows were redirected: flows of UDP, and flows of any protocol.
UDP_TARGETS: Final = "datagrams"
FLOW_TARGETS: Final = "targets"

#: The set of this host's addresses and TCP ports from which connections were redirected to tasks.
REDIRECTED_PORTS: Final = "redirected_ports"

#: The set of the connections whose servers have just been probed, because their clients are gone.
ABANDONED: Final = "abandoned"

#: The seed of the hash for sticky balancing, so that every node gives a client the same backend.
STICKY_SEED: Final = 0x5A5A


def vtep_mac(number: int) -> str:
    """The MAC address of a node's VXLAN devices."""
    return f"0a:58:64:40:{number >> 8:02x}:{number & 255:02x}"


def bridge_name(network_id: str) -> str:
    """The name of a network's bridge, within the kernel's limit of 15 characters."""
    return BRIDGE_PREFIX + network_id[:12]
