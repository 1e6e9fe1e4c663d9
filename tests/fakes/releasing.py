"""A cluster with one service under a canary release, including its nodes' forwarding rules."""

import re
from collections import Counter
from fractions import Fraction

from msgspec.structs import replace
from swarmlet.control import forwarding
from swarmlet.control.https.requests import RequestTable
from swarmlet.control.orchestrator import Orchestrator
from swarmlet.control.releases.analysis import ReleaseAnalysis
from swarmlet.model.releases import PROMOTE, STEPS
from swarmlet.model.traffic import TaskTraffic
from swarmlet.net.plan.frontends import build_frontends
from swarmlet.net.plan.topology import Topology

from tests.fakes.leaders import Leaders
from tests.fakes.world import a_network, a_node, a_service

OLD, NEW = "app:1", "app:2"


class Releasing(Leaders):
    """A canary release.

    ``traffic`` is each task's totals by image; ``answer`` any query's result.
    """

    def __init__(self, steps="10%:5s,50%:manual,100%", *, nodes=3, labels=None, **options):
        super().__init__(iter(()))
        self.options = {"networks": ("net",), **options}
        self.labels = {STEPS.name: steps, **(labels or {})}
        self.monotonic, self.traffic, self.answer, self.queries = 0.0, {}, 0.0, []
        self.nodes(*(a_node(f"n{number}") for number in range(nodes)))
        self.networks(replace(a_network(), id="net"))
        self.service(a_service(labels=self.labels, **self.options))
        self.new_leader()
        self.run()

    def new_leader(self):
        super().new_leader()
        self.orchestrator, self.analyses = Orchestrator(self.new_id, 100), {}
        self.requests = RequestTable()

    def orchestrate(self):
        self.orchestrator.update(self.store, self.store.take_change())
        return self.orchestrator.decide(self.store, ["web"], self.now)

    def change(self, **options):
        self.options |= options
        self.update(a_service(labels=self.labels, **self.options))

    def deploy(self, image=NEW, **options):
        self.change(image=image, **options)
        self.run()
        return self

    def promote(self, how="next"):
        service = self.found()
        labels = service.spec.labels | {PROMOTE.name: how}
        self.update(replace(service, spec=replace(service.spec, labels=labels)))

    def analyse(self):
        """Advance one second and run the release analysis."""
        self.monotonic += 1
        self.pass_time(1)
        service = self.found()
        if service.release is None:
            return
        analysis = self.analyses.setdefault(
            service.release.canary_version,
            ReleaseAnalysis(
                lambda t: self.traffic.get(t.spec.container.image, TaskTraffic()), self.requests
            ),
        )
        query = analysis.due_query(self.store, service, self.monotonic)
        self.queries += filter(None, [query])
        result = self.answer if query else None
        if command := analysis.observe(self.store, service, self.monotonic, result):
            self.ok(command)

    def tick(self, seconds):
        for _ in range(seconds):
            self.analyse()
            self.run()

    @property
    def message(self):
        return self.found().update_status.message

    def images(self):
        return Counter(task.spec.container.image for task in self.running())

    def task_of(self, image):
        return next(task for task in self.wanted() if task.spec.container.image == image)

    def shares(self, unreachable=""):
        """Percent of new connections by image, read from the nft rule of the virtual address."""
        store, service = self.store, self.found()
        peers = [forwarding.peer_record(node) for node in store.nodes() if node.id != unreachable]
        topology = Topology(99, 0, peers, map(forwarding.network_record, store.networks()), None)
        records = [r for task in store.tasks() if (r := forwarding.task_record(store, task))]
        images = {r.attachments[0].address: self.task(r.id).spec.container.image for r in records}
        tasks = [(record, topology.task_addresses(record)) for record in records]
        (chain,) = build_frontends(
            topology, forwarding.service_record(service, store.routes.of(service.id)), tasks
        ).chains.values()
        weights = Counter()
        pattern = r"(?:(\d+)(?:-(\d+))? : |to )(\d+\.[\d.]+)"
        for first, last, address in re.findall(pattern, "".join(map(str, chain.rules))):
            weights[images[address]] += int(last) - int(first) + 1 if last else 1
        return {image: Fraction(100 * n, weights.total()) for image, n in weights.items()}
