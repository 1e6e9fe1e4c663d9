"""The machines' two networks, a public and a private one, as a provider has them."""

import subprocess
from typing import Final, NamedTuple

#: The manager and the worker.
MACHINES: Final = ("a", "b")


class Network(NamedTuple):
    """A bridge, with a card of each machine. Its own address is the client's."""

    name: str
    prefix: str

    @property
    def bridge_address(self) -> str:
        return f"{self.prefix}.254"

    def address(self, machine: str) -> str:
        return f"{self.prefix}.{MACHINES.index(machine) + 1}"

    def mac(self, machine: str) -> str:
        return f"52:54:00:00:0{NETWORKS.index(self)}:0{MACHINES.index(machine) + 1}"

    def tap(self, machine: str) -> str:
        return f"{self.name}-{machine}"


PUBLIC: Final = Network("public", "198.51.100")
PRIVATE: Final = Network("private", "10.88.0")
NETWORKS: Final = (PUBLIC, PRIVATE)


def settings_files() -> dict[str, str]:
    """The files for systemd-networkd. Each machine finds its own by the addresses of its cards."""
    files = {}
    for network in NETWORKS:
        for machine in MACHINES:
            lines = ["[Match]", f"MACAddress={network.mac(machine)}", "[Network]"]
            lines += [f"Address={network.address(machine)}/24", "IPv6AcceptRA=no"]
            if network == PUBLIC:  # a rented machine has both; here they lead nowhere
                lines += [f"Gateway={network.bridge_address}", f"DNS={network.bridge_address}"]
            files[f"etc/systemd/network/{network.tap(machine)}.network"] = "\n".join(lines)
    return files


def create() -> None:
    """Make the bridges in this process's network namespace."""
    commands = ["link set lo up"]
    for network in NETWORKS:
        commands.append(f"link add name {network.name} up type bridge")
        commands.append(f"address add {network.bridge_address}/24 dev {network.name}")
        for machine in MACHINES:
            commands.append(f"tuntap add name {network.tap(machine)} mode tap")
            commands.append(f"link set dev {network.tap(machine)} master {network.name} up")
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
