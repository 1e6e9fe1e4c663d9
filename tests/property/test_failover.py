"""After any changes, the forecast of a failover and the warnings agree with what then happens."""

from copy import copy, deepcopy
from random import Random

import pytest
from msgspec.structs import replace
from swarmlet.control.updater import with_new_spec
from swarmlet.control.volumes import databases, failover, lost_failovers
from swarmlet.model.access.roles import LOCAL_ADMIN
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import NodeState
from swarmlet.model.specs import (
    Availability,
    Placement,
    Platform,
    ResourceRequirements,
    Resources,
    Role,
)
from swarmlet.runtime.clock import SECOND
from swarmlet.state import snapshot
from swarmlet.state.access import grants_of, own_grants
from swarmlet.state.commands import PutGrants, PutService
from swarmlet.state.previews import Preview

from tests.cases import few_of
from tests.fakes.volumes import Disk, VolumeWorld, with_volumes
from tests.fakes.world import a_node
from tests.unit.control.volumes.test_databases import report


class Shop(VolumeWorld):
    """Random nodes, and a service with copies that begins on n1."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng
        self.disks["n4"] = Disk()
        for node_id in self.disks:
            node = a_node(
                node_id,
                role=Role.MANAGER if node_id == "n2" or rng.random() < 0.4 else Role.WORKER,
                labels={"disk": "ssd"},
                cpus=8 if node_id == "n1" else rng.choice([2, 8]),
                platform=Platform(os="linux", architecture=self._architecture()),
            )
            self.nodes(replace(node, description=replace(node.description, network_version=1)))
        self.disks["n1"].volumes["data"] = ("first",)
        settings = rng.choice([{"volumes_database": "postgres"}, {"volumes_policy": "stay"}])
        service = with_volumes("web", "data", volumes_copies=rng.choice("223"), **settings)
        labels = service.spec.labels | {STACK_LABEL: "shop"}
        self.service(replace(service, spec=replace(service.spec, labels=labels)))
        self.grant({"managers": ("true",)} if rng.random() < 0.3 else {})
        self.catch_up()

    def _architecture(self):
        return self.rng.choice(["x86_64", "amd64", "x86_64", "amd64", "aarch64"])

    def catch_up(self):
        """Let the leader do all its work, and the database's node confirm each copy."""
        for seconds in (30, 700, 700, 30):
            self.rest()
            self.pass_time(seconds)
            self.rest()
            for _ in range(3 if databases.takes_orders(self.store, self.group()) else 0):
                terms = [each.term for each in self.group().copies if each.term]
                report(self, required=terms, complete=terms)

    def after_loss(self):
        """The world some time after the loss of the primary."""
        other = copy(self)
        other.store = snapshot.restore_store(snapshot.snapshot_store(self.store)())
        other.disks, other.claims, other.calls = deepcopy(self.disks), [], []
        other.node_state(self.group().primary, NodeState.DOWN)
        managers = [node for node in other.store.nodes() if node.role is Role.MANAGER]
        has_leader = 2 * sum(node.id != self.group().primary for node in managers) > len(managers)
        for _ in range(3 if has_leader else 0):
            other.rest()
            other.pass_time(301)
        return other

    def comes_back_after_loss(self):
        return any(t.node_id != self.group().primary for t in self.after_loss().running())

    # Each change is made to a preview, and returns the function that really makes it.

    def change_node(self, preview):
        node = self.store.node(self.rng.choice(sorted(self.disks)))
        role = Role.MANAGER if node.id == "n2" else self.rng.choice(list(Role))
        edit = self.rng.choice(
            [{"role": role}, {"labels": {}}, {"availability": self.rng.choice(list(Availability))}]
        )
        changed = replace(node, spec=replace(node.spec, **edit))
        preview.change_node(changed)
        return lambda: self.nodes(replace(changed, role=changed.spec.role))

    def change_grants(self, preview):
        values = self.rng.choice([{}, {"managers": ("true",)}])
        preview.change_grants("shop", values)
        return lambda: self.grant(values)

    def grant(self, values):
        version = own_grants(self.store, "shop").version
        self.ok(PutGrants(stack="shop", values=values, expect=version))

    def deploy(self, preview):
        old = self.found()
        constraints = ["node.labels.disk==ssd", "node.id!=n3", "node.platform.arch!=none"]
        chosen = self.rng.sample(constraints, self.rng.randint(0, 2))
        reserved = Resources(nano_cpus=self.rng.choice([0, 0, 4]) * SECOND)
        template = replace(
            old.spec.task_template,
            placement=Placement(constraints=tuple(chosen)),
            resources=ResourceRequirements(reservations=reserved),
        )
        spec = replace(old.spec, task_template=template)
        by_deployer = self.rng.random() < 0.5
        preview.write_services({spec.name: spec}, by_deployer=by_deployer)
        command = PutService(
            service=with_new_spec(old, spec, self.store, self.now),
            expect=old.version,
            grants_version=grants_of(self.store, "shop").version if by_deployer else None,
        )
        return lambda: self.ok(command)


def check_forecast(world):
    forecast = failover.forecast(world.store, world.group(), world.now)
    after = world.after_loss()
    result = after.group().result(failover.Kind.FAILOVER)
    assert (result and result.target) == (forecast.choice and forecast.choice.node_id), forecast
    if forecast.choice:
        has_no_doubt = not forecast.candidates[0].obstacles
        assert world.comes_back_after_loss() == has_no_doubt, forecast


@pytest.mark.parametrize("seed", few_of(range(150), always=range(8)))
def test_the_forecast_comes_true_and_no_change_ends_a_failover_without_a_warning(seed):
    world = Shop(rng := Random(seed))
    check_forecast(world)
    for _ in range(5):
        worked = world.comes_back_after_loss()
        preview = Preview(world.store)
        state = snapshot.snapshot_store(world.store)()
        change = rng.choice([world.change_node, world.change_grants, world.deploy])(preview)
        warnings = lost_failovers.warnings(world.store, preview, LOCAL_ADMIN, world.now)
        assert snapshot.snapshot_store(world.store)() == state
        change()
        world.catch_up()
        if not world.running():
            return  # the change has stopped the service itself
        check_forecast(world)
        is_lost = worked and not world.comes_back_after_loss()
        assert is_lost == any("no longer fails over" in text for text in warnings), warnings
