"""A user who gives routes new names, a CA that orders them, and promise 15."""

import trio
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.features.https.certificates import node, orderer
from swarmlet.features.https.proxy.node import ProxyNode
from swarmlet.model.https.certificates import DAY

from tests.fakes.acme import DIRECTORY, MemoryCa
from tests.sim.cluster.edges import here, returning
from tests.sim.cluster.users import service_spec

#: Seconds for the last orders after the faults: longer than the first pause after a refusal.
ORDERS_WITHIN = 180.0


class Publisher:
    """Adds a route now and then. The leader is often lost when the CA has taken a step."""

    def __init__(self, world) -> None:
        self.world = world
        self.ca = MemoryCa(world.true_time)
        self.ca.on_step = self._on_step
        #: Steps of an order at which the leader crashes, once each.
        self.crashes_at: set[str] = set()
        #: The ``World.era`` in which each order was placed; a later era may repeat the order.
        self._eras: dict[int, int] = {}
        self._delivered: dict[object, dict[str, bytes]] = {}

    def replacements(self) -> list[tuple[object, str, object]]:
        async def store(_proxy, certificates) -> None:
            await trio.lowlevel.checkpoint()
            self._delivered[here()] = certificates.pems

        return [
            (orderer, "open_session", self.ca.open_session),
            (orderer, "misdirection", returning("")),
            (ProxyNode, "set_certificates", store),
            (node, "_wait_serving", returning(None)),
        ]

    async def run(self) -> None:
        for number in range(12):
            await self.publish(f"site{number}")
            await self.world.pause(2.0)

    async def publish(self, name: str) -> None:
        """Set the cluster's ACME directory, and create a service with a route to NAME.test."""
        call = self.world.call
        cluster = await call("GET", "/swarm")
        if cluster.ok and not cluster.body["Spec"].get("Labels"):
            spec = cluster.body["Spec"] | {"Labels": {"swarmlet.acme.directory": DIRECTORY}}
            await call("POST", f"/swarm/update?version={cluster.body['Version']['Index']}", spec)
        labels = {"swarmlet.http.hosts": f"{name}.test", "swarmlet.http.port": "80"}
        await call("POST", "/services/create", service_spec(name, "serves:1", 0, Labels=labels))

    def _on_step(self, step: str) -> None:
        world = self.world
        world.note(here(), f"order {step}")
        if step == "placed":
            self._eras[len(self.ca.orders) - 1] = world.era
        if step == "valid":
            recent = world.true_time() - 59 * DAY
            orders = (self.ca.orders[n] for n, era in self._eras.items() if era == world.era)
            hosts = [order.host for order in orders if order.chain and order.placed_at > recent]
            world.checks.require(len(hosts) == len(set(hosts)), 15, f"issued twice: {hosts}")
        if step in self.crashes_at or (world.faults.traps and world.rng.random() < 0.15):
            self.crashes_at.discard(step)
            world.counts["leader lost during an order"] += 1
            here().kill()

    def on_state(self, view) -> None:
        """Allow a second order for a name without a route: a wrong clock may delete its record."""
        if any(machine.clock_error for machine in self.world.machines.values()):
            hosts, orders = set(view.routes.hosts()), self.ca.orders
            self._eras = {n: era for n, era in self._eras.items() if orders[n].host in hosts}

    async def check(self) -> None:
        problem = "nothing was looked at"
        with trio.move_on_after(ORDERS_WITHIN):
            while problem := self._find_problem():  # noqa: ASYNC110
                await trio.sleep(2.0)
        self.world.checks.require(not problem, 15, problem)

    def _find_problem(self) -> str:
        if not (leader := self.world.leader()):
            return "there is no leader"
        view = leader.manager.replica.view
        for host in view.routes.hosts():
            if (status := certificate_status(view, host)).state != "ready":
                return f"{host} is {status.state}: {status.message}"
            served = view.certificates[host].served
            for machine in self.world.machines.values():
                if (
                    self._delivered.get(machine, {}).get(host)
                    != (served.key + served.chain).encode()
                ):
                    return f"{machine} lacks the certificate of {host}"
        return ""
