"""A command that takes a failover away says so, and the cure that it names works."""

import re
import shlex

import pytest
from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.stacks.shop import Shop
from tests.sim.cluster.laptop.blocking import wait

DEPLOYER = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",))
CREATE_CLIENT = "client create ci --role deployer --stack shop --out certs"
GRANT = "swarmlet grant add shop --managers"
ON_SSD = {"constraints": ["node.labels.disk==ssd"]}
READER = "--mount src=shop_data,dst=/d,ro"
LOST = "volume shop_data no longer fails over by itself"


@pytest.fixture(autouse=True)
def _as_over_tls(monkeypatch):
    """Simulated commands have only the socket, on which they would take themselves for admins."""
    monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)


def deploy(shop, version=1, *, caller=None, **settings):
    volumes = {"policy": "move", "copies": 2, "every": "1m", "failover-after": "5s"}
    db = {
        "image": "writes:1",
        "environment": {"VERSION": str(version)},
        "volumes": ["data:/data"],
        "deploy": {"x-swarmlet": {"volumes": volumes}} | settings,
    }
    shop.write({"services": {"db": db}, "volumes": {"data": {}}})
    return shop.run("compose -p shop up -d", **({"caller": caller} if caller else {})).err


def places(shop):
    """The host names of the primary and of the copies."""
    view = shop.cluster.world.view
    group = view.volumes.get("shop_data")
    nodes = (group.primary, *(copy.node_id for copy in group.copies))
    return [view.node(node_id).hostname for node_id in nodes]


def protect(cluster, **settings):
    """The stack has its data on the worker n2, and a copy on the manager n1."""
    shop = Shop(cluster)
    shop.run("node update --availability pause --label-add disk=ssd n1")
    shop.run("node update --label-add disk=ssd n2")
    deploy(shop, **settings)
    shop.run("node activate n1")
    cluster.until(lambda: places(shop) == ["n2", "n1"])
    return shop


@pytest.fixture
def shop(make_cluster):
    return protect(make_cluster(workers=1, spare=1), placement=ON_SSD)


def follow(shop, text):
    """Run the first commands that a message advises."""
    line = re.search(r"swarmlet .*?(?=, or |; |$)", text, re.MULTILINE)[0]
    for command in line.split(" && "):
        shop.cluster.ok(*shlex.split(command)[1:])


def fails_over(shop):
    shop.cluster.machines["n2"].power_off()
    shop.cluster.sleep(120)
    return places(shop)[0] != "n2"


def test_a_pipelines_first_deployment_names_the_grant_and_an_ordinary_one_says_nothing(shop):
    assert "fail" not in deploy(shop, 2, placement=ON_SSD)
    assert GRANT in shop.run(CREATE_CLIENT).err
    warning = deploy(shop, 3, placement=ON_SSD, caller=DEPLOYER)
    assert LOST in warning
    assert GRANT in warning
    assert LOST not in deploy(shop, 4, placement=ON_SSD, caller=DEPLOYER)
    assert not fails_over(shop)
    for command in ("status", "service why shop_db", "volume move shop_data n1 --from n1"):
        result = shop.cluster.run(*command.split())
        said = result.out + result.err
        assert GRANT in said
        assert "constraints not" not in said
    follow(shop, said)
    shop.cluster.until(lambda: places(shop)[0] == "n1")


def test_with_the_grant_a_pipeline_keeps_the_failover_until_the_grant_is_removed(shop):
    shop.run("grant add shop --managers")
    assert "copy" not in shop.run(CREATE_CLIENT).err
    assert LOST not in deploy(shop, 2, placement=ON_SSD, caller=DEPLOYER)
    assert LOST in shop.run("grant rm shop --managers").err


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("node update --availability pause n1", "its node is paused"),
        ("node drain n1", "its node is drained"),
        ("node update --label-rm disk n1", "the constraint node.labels.disk==ssd"),
        ("service update --constraint-add node.hostname!=n1 shop_db", "node.hostname!=n1"),
        (
            f"service create --name dump {READER} --constraint node.hostname==n2 serves:1",
            "node.hostname==n2 of service dump",
        ),
    ],
)
def test_the_advised_command_brings_a_lost_failover_back(shop, command, cause):
    warning = shop.run(command).err.partition(LOST)[2]
    assert cause in warning
    follow(shop, warning)
    assert fails_over(shop)


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("node promote n2", "the managers would lose their majority with n2"),
        ("volume move shop_data n1", "the managers would lose their majority with n1"),
        ("node drain n2", "node n2 is drained"),
        ("service update -d --reserve-memory 900g shop_db", "no other node has room"),
        ("service update -d --volume-copies 1 shop_db", "no service asks for copies"),
    ],
)
def test_other_changes_name_their_cause(shop, command, cause):
    assert cause in shop.run(command).err.partition(LOST)[2]


def test_a_rollback_warns_like_a_deployment(shop):
    shop.run("node update --label-add disk=hdd n1")
    assert LOST not in deploy(shop, 2)
    assert LOST in shop.run("stack rollback shop").err


def test_a_copy_goes_to_a_worker_where_a_deployers_tasks_may_run(make_cluster):
    cluster = make_cluster(workers=1, spare=1)
    shop = protect(cluster)
    wait(cluster.world.operator.join, cluster.machines["n3"], "Worker")
    cluster.until(cluster.world.is_settled)
    shop.run(CREATE_CLIENT)
    assert "until it has a new copy on n3" in deploy(shop, 2, caller=DEPLOYER)
    cluster.until(lambda: places(shop) == ["n2", "n3"], within=60)
    assert "its node was removed" in shop.run("node rm --force n3").err
