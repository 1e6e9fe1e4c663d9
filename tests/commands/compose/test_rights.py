"""What ``swarmlet compose`` does for a deployer and for a viewer."""

import pytest
from msgspec.structs import replace
from swarmlet.model.access.roles import Caller, ClientRole

from tests.commands.compose.test_removal import FILE, await_end, begin

DEPLOYER = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",))


@pytest.fixture(autouse=True)
def _as_over_tls(monkeypatch):
    """Simulated commands have only the socket, on which they would take themselves for admins."""
    monkeypatch.setattr("swarmlet.cli.common.limited_access.TlsAddress", object)


@pytest.fixture
def deployed(shop, compose):
    shop.run("client create ci --role deployer --stack shop --out certs")
    shop.write(FILE % "data:/data")
    compose("up -d", caller=DEPLOYER)


@pytest.mark.usefixtures("deployed")
def test_down_v_removes_nothing_for_a_client_that_may_only_deploy(shop, compose):
    limited = replace(DEPLOYER, deploy_only=True)
    assert "may only deploy" in compose("down -v --yes db", 7, caller=limited).err
    assert shop.services() == ["db"]
    compose("down -v --yes", caller=DEPLOYER)
    assert (shop.services(), shop.names("configs"), shop.engine.volumes) == ([], [], {})


@pytest.mark.usefixtures("deployed")
@pytest.mark.parametrize(
    "line", ["client update ci --deploy-only", "grant add blog --volume shop_data"]
)
def test_the_leader_removes_no_volume_that_the_deployer_may_no_longer_remove(shop, line):
    shop.engine.shutdown_seconds = (9, 9)
    begin(shop, "stack rm --yes --volumes --timeout 15s shop", caller=DEPLOYER).kill()
    shop.run(line)
    await_end(shop)
    assert (shop.services(), [*shop.engine.volumes]) == ([], ["shop_data"])


def test_a_deployer_can_mount_a_granted_volume_of_another_stack(shop, compose):
    shop.write(FILE % "data:/data")
    compose("-p other up -d")
    shop.run("grant add shop --volume other_data")
    text = FILE % "'other_data:/data:ro'"
    shop.write(text.replace("more: {}", "other_data: {external: true}"))
    compose("up -d", caller=DEPLOYER)
    compose("up -d", caller=DEPLOYER)
    assert shop.spec("db")["Labels"]["swarmlet.volumes.policy"] == "stay"


@pytest.mark.usefixtures("with_data", "running")
def test_a_viewer_is_told_that_it_lacks_the_right(compose):
    viewer = replace(DEPLOYER, role=ClientRole.VIEWER)
    for line in ("up -d", "restart", "pull"):
        assert "viewer" in compose(line, 7, caller=viewer).err
