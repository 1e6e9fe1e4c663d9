"""Finds an ssh login for each node of a cluster."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from swarmlet.cli.app import App
from swarmlet.cli.common import current_context
from swarmlet.cli.errors import BadValue, CliError
from swarmlet.cli.machines import ssh
from swarmlet.cli.machines.core.plan import ClusterNode
from swarmlet.cli.machines.machine import Machine, can_prompt, connect_all, raise_all, try_each
from swarmlet.client.dial import SshAddress
from swarmlet.errors import SwarmletError


class NodeFinder:
    """Logs in to nodes. ``opened`` has all machines with a session, for the caller to close.

    ``way`` is the command that the error suggests, before ``USER@HOST``, if no login is found.
    """

    def __init__(
        self, app: App, nodes: Sequence[ClusterNode], way: str = "swarmlet upgrade"
    ) -> None:
        self._way = way
        self._app = app
        self._nodes = nodes
        context = current_context.selected_context(app)
        self._saved = context.machines if context else {}
        self._logins = [address for address in app.addresses if isinstance(address, SshAddress)]
        self._found: dict[str, Machine] = {}
        self._unknown_keys: dict[str, Machine] = {}
        self.opened: list[Machine] = []

    def find(
        self, wanted: Sequence[ClusterNode], destinations: Sequence[str]
    ) -> dict[str, Machine]:
        """Return a connected machine for each wanted node, by node ID. Raises CliError."""
        named = [self.open(ssh.parse_destination(text)) for text in destinations]
        connect_all(self._app, named)
        for machine in named:
            if not self._assign(machine):
                raise BadValue(
                    f"{machine.name} is not a node of this cluster: its host name is "
                    f"{machine.system.hostname}",
                    advice="swarmlet node ls lists the nodes, swarmlet node add adds one",
                )
        saved = [self._saved[node.id] for node in wanted if node.id in self._saved]
        known = {ssh.login_name(a): a for a in (*self._logins, *map(ssh.parse_destination, saved))}
        self._logins = [*(machine.address for machine in named), *known.values()]
        skipped = {self._saved.get(node.id) for node in self._nodes if node not in wanted}
        unused = skipped - set(saved)  # a login to a machine that is off takes 30 s to fail
        machines = [self.open(address) for address in known.values() if str(address) not in unused]
        failed = dict(try_each(machines, Machine.connect))
        for machine in machines:
            if machine in failed or not self._assign(machine):
                machine.close()
        failures = dict(try_each([n for n in wanted if n.id not in self._found], self._search))
        for node in list(failures):
            if can_prompt(self._app) and (guess := self._unknown_keys.get(node.id)):
                ssh.ask_for_host_key(guess.address, guess.options)
                with suppress(SwarmletError):
                    self._search(node)
                    del failures[node]
        raise_all(self._app, list(failures.values()))
        return {node.id: self._found[node.id] for node in wanted}

    def open(self, address: SshAddress, options: Sequence[str] = ()) -> Machine:
        machine = Machine(self._app, address, options)
        self.opened.append(machine)
        return machine

    def _assign(self, machine: Machine) -> bool:
        """Match a machine to the node that has its host name; False if there is no such node."""
        nodes = [node for node in self._nodes if node.hostname == machine.system.hostname]
        if len(nodes) > 1:
            nodes = [node for node in nodes if node.is_ready and _has_address(machine, node)]
        if nodes:
            self._found.setdefault(nodes[0].id, machine)
        return bool(nodes)

    def _search(self, node: ClusterNode) -> None:
        """Try the likely ssh logins of a node, preferring a machine that has the node's address."""
        reasons: list[str] = []
        for machine in self._guesses(node):
            try:
                machine.connect()
            except CliError as error:
                reasons.append(f"{error.message}{f' ({error.why})' if error.why else ''}")
                if isinstance(error, ssh.HostKeyUnknown):
                    self._unknown_keys.setdefault(node.id, machine)
            else:
                if machine.system.hostname != node.hostname:
                    reasons.append(f"{machine.name} is {machine.system.hostname}")
                elif _has_address(machine, node):
                    self._found[node.id] = machine
                    return
                elif self._found.setdefault(node.id, machine) is machine:
                    continue  # behind NAT, or a machine of that name in another cluster
            machine.close()
        if node.id not in self._found:
            raise ssh.LoginFailed(
                f"found no ssh login for the node {node.hostname} ({node.address})",
                why="; ".join(dict.fromkeys(reasons)),
                advice=f"name its login: {self._way} USER@HOST; or leave it out: --skip "
                f"{node.hostname}",
            )

    def _guesses(self, node: ClusterNode) -> Iterator[Machine]:
        """Yield logins by host name and address, with the users and ports of the other nodes."""
        styles = [("".join(a.destination.rpartition("@")[:2]), a.port) for a in self._logins]
        styles = list(dict.fromkeys([*styles, ("", 0), ("root@", 0)]))
        routes: list[tuple[str, list[str]]] = [(node.hostname, []), (node.address, [])]
        if isinstance(manager := self._app.path, SshAddress):  # private addresses are behind it
            routes.append((node.address, ["-J", ssh.login_name(manager)]))
        for host, options in routes:
            for user, port in styles:
                with suppress(BadValue):  # a node chooses its own host name
                    address = ssh.parse_destination(f"{user}{host}")._replace(port=port)
                    if address.destination == f"{user}{host}":
                        yield self.open(address, [*options, "-o", "ConnectTimeout=5"])


def _has_address(machine: Machine, node: ClusterNode) -> bool:
    return node.address in {address.ip for address in machine.system.addresses}
