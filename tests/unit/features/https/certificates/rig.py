"""A cluster in one process: a state, leaders that come and go, and nodes with stand-in proxies."""

from functools import partial
from types import SimpleNamespace

import trio
from msgspec.structs import replace
from swarmlet.control.https.certificate_status import certificate_status
from swarmlet.errors import Unavailable
from swarmlet.features.https.certificates.leader import CertificateLeader
from swarmlet.features.https.certificates.node import CertificateReceiver
from swarmlet.features.https.proxy.core.messages import ProxyCertificates, ProxyStatus
from swarmlet.manager.loops import feed_changes
from swarmlet.model.https.certificates import THE_ISSUERS
from swarmlet.runtime.clock import SECOND, Instant
from swarmlet.state.commands import (
    FORMAT,
    DeleteService,
    PutCluster,
    PutNetwork,
    PutSecret,
    PutService,
)

from tests.fakes.nodes import feature_context, leader_context
from tests.fakes.routes import routed
from tests.fakes.world import a_network, a_secret
from tests.unit.manager.rig import NOW, Rig
from tests.waiting import eventually


class StandInNode:
    """A node's receiver of certificates, with a proxy that only stores them."""

    def __init__(self):
        self.certificates = ProxyCertificates()
        self.controller = None
        self.error = ""
        self.has_routes = True
        self.requests = []
        self.restart()

    def restart(self):
        nodes = SimpleNamespace(handle=lambda _, handler: setattr(self, "handler", handler))
        CertificateReceiver(SimpleNamespace(nodes=nodes, part=lambda _: self))

    async def set_certificates(self, certificates):
        await trio.lowlevel.checkpoint()
        if self.error:
            raise Unavailable(self.error)
        self.certificates, self.controller = certificates, self

    def status(self):
        return ProxyStatus(routes=("web.0",) * self.has_routes)


class CertificateRig(Rig):
    """``skew`` is the error of the leader's clock. ``now`` is the true time."""

    def __init__(self, nursery, folder, now=None):
        super().__init__()
        began = trio.current_time()
        self.now = now or (lambda: Instant(NOW + int((trio.current_time() - began) * SECOND)))
        self.skew = 0
        self.proxies = {}
        self.leader = self.scope = None
        self._nursery, self._folder = nursery, folder

    @property
    def view(self):
        return self.replica.view

    @property
    def issuers(self):
        return self.view.certificate_issuers[THE_ISSUERS]

    async def start(self, **settings):
        await self.proposer.adopt_format(FORMAT)
        await self.init_cluster()
        await self.proposer.propose(PutNetwork(network=a_network("ingress")))
        await self.configure(**settings)
        self.proxies["m1"] = StandInNode()
        await self.join("w1")
        self.elect()
        return self

    def elect(self, *, stop_previous=True):
        """Start a new leader task."""
        if self.scope and stop_previous:
            self.scope.cancel()
        context = leader_context(
            replica=self.replica,
            proposer=self.proposer,
            now=lambda: self.now() + self.skew,
            format_of=lambda _: FORMAT,
        )
        node = feature_context(nodes=SimpleNamespace(call=self._call), directory=self._folder)
        self.leader, self.scope = CertificateLeader(context, node), trio.CancelScope()
        self._nursery.start_soon(partial(self._lead, self.leader, self.scope))

    async def _lead(self, leader, scope):
        with scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feed_changes, self.replica, [leader])
                nursery.start_soon(leader.run)

    async def _call(self, node_id, _method, request):
        self.proxies[node_id].requests.append(request)
        return await self.proxies[node_id].handler(request, "m1")

    async def join(self, node_id):
        self.proxies[node_id] = StandInNode()
        await self.node(node_id)

    async def configure(self, prefix="swarmlet.acme.", **settings):
        cluster = self.view.cluster
        labels = {prefix + key.replace("_", "-"): text for key, text in settings.items()}
        spec = replace(cluster.spec, labels=cluster.spec.labels | labels)
        new = replace(cluster, spec=spec)
        await self.proposer.propose(PutCluster(cluster=new, expect=cluster.version))

    async def route(self, hosts, service_id="web", **settings):
        old = self.view.service(service_id)
        service = routed(service_id, hosts, **settings)
        await self.proposer.propose(PutService(service=service, expect=old.version if old else 0))

    async def remove(self, service_id="web"):
        await self.proposer.propose(DeleteService(id=service_id))

    async def secret(self, name, data):
        await self.proposer.propose(PutSecret(secret=a_secret(name, data=data), expect=0))

    def status(self, host):
        return certificate_status(self.view, host)

    def served(self, host):
        return self.view.certificates[host].served

    def is_delivered(self, host):
        served = self.served(host)
        pem = (served.key + served.chain).encode()
        return all(node.certificates.pems.get(host) == pem for node in self.proxies.values())

    async def wait_state(self, host, state="ready"):
        await eventually(lambda: self.status(host).state == state, what=f"{host} is {state}")
        return self.status(host)

    def events(self):
        return [repr(event) for event in self.replica.event_log.page().events]
