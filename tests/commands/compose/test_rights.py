"""What ``swarmlet compose`` does for a deployer and for a viewer."""

import json
from base64 import b64encode

import pytest
from msgspec.structs import replace
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.state.plans import running_plan

from tests.commands.compose.test_removal import FILE, await_end, begin
from tests.sim.cluster.laptop.blocking import wait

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
def test_up_restart_and_pull_are_refused_to_a_viewer_with_its_role_as_the_reason(compose):
    viewer = replace(DEPLOYER, role=ClientRole.VIEWER)
    for line in ("up -d", "restart", "pull"):
        assert "viewer" in compose(line, 7, caller=viewer).err


@pytest.mark.parametrize(("registry", "keeps_login"), [("reg.test", True), ("other.test", False)])
def test_a_deployer_cannot_have_a_stored_login_sent_to_another_registry(
    shop, compose, registry, keeps_login
):
    shop.run("client create ci --role deployer --stack shop --out certs")
    login = b64encode(b"ann:sesame").decode()
    (shop.folder / "config.json").write_text(json.dumps({"auths": {"reg.test": {"auth": login}}}))
    file = "services: {web: {image: '%s', restart: always}}"
    shop.move_tag("reg.test/app:1", "1")
    shop.write(file % "reg.test/app:1")
    compose("up -d --with-registry-auth", env={"DOCKER_CONFIG": str(shop.folder)})
    shop.move_tag(f"{registry}/app:2", "2")
    shop.write(file % f"{registry}/app:2")
    compose("up -d", caller=DEPLOYER)
    assert bool(shop.cluster.world.view.service_by_name("shop_web").registry_auth) == keeps_login


def test_an_open_plan_shows_no_value_to_a_viewer_and_nothing_to_another_stack(shop):
    shop.write("""
        services:
          job: {image: "serves:1", environment: {KEY: sesame}}
          web:
            image: app:latest
            environment: {KEY: sesame}
            depends_on: {job: {condition: service_completed_successfully}}
    """)
    begin(shop, "compose up -d").kill()
    shop.cluster.until(lambda: shop.containers("job"))
    path = f"/swarmlet/stacks/shop/plans/{running_plan(shop.cluster.world.view, 'shop').id}"

    def read_as(caller):
        return wait(shop.cluster.machines["n1"].call, "GET", path, None, caller)

    shown = read_as(replace(DEPLOYER, role=ClientRole.VIEWER))
    assert "shop_job" in str(shown.body)
    assert "sesame" not in str(shown.body)
    assert not read_as(replace(DEPLOYER, stacks=("blog",))).ok
