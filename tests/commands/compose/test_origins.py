"""A stack remembers its files, variables, commit and person, and the cluster may have its .env."""

from pathlib import Path

import pytest
from swarmlet.cli import git
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.origins import Commit

BLUE = {"COLOUR": "blue"}
ROUTE = "services: {web: {deploy: {x-swarmlet: {http: {hosts: [shop.test], port: 80}}}}}"
DEPLOYER = Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",))


def test_a_deployment_names_its_files_and_the_history_keeps_them(compose, shop):
    Path("compose.swarmlet.yml").write_text(ROUTE)
    compose("up -d")
    first, _verdict = compose("up -d").err.splitlines()
    assert first.startswith("shop on ")
    assert first.endswith(": compose.yml, compose.swarmlet.yml")
    compose("-f - up -d", stdin=shop.file.read_text(), env=BLUE)
    assert shop.history()[0]["Origin"] == {"Files": ["stdin"], "Variables": ["COLOUR"]}


def test_a_queued_deployment_is_refused_if_it_lacks_a_variable_of_the_one_before_it(cluster, shop):
    shop.write(shop.file.read_text().replace("COLOUR:-red", "COLOUR"))
    shop.run("compose up -d")
    variables = BLUE | {"USER": "Zoë\x1b"}
    first = shop.hold_before_its_first_change("compose", "up", "--wait", env=variables)
    late = shop.hold_before_its_first_change("compose", "up", "-d")
    first.resume()
    cluster.until(lambda: len(shop.history()) == 2)
    late.resume()
    result = cluster.finish(late)
    assert result.status == 7
    assert "waiting for the deployment by Zoë as " in result.err
    assert "Zoë as " in shop.run("stack history shop").out
    assert "Zoë as " in shop.run("service history shop_web").out
    assert "Zoë" not in shop.run("stack history --format {{.Who}} shop").out


def test_up_and_restart_say_if_the_checkout_is_older_than_the_deployed_commit(
    compose, shop, monkeypatch
):
    monkeypatch.setattr(git, "checked_out", lambda _: Commit(id="b" * 40, time=2))
    compose("up -d db")
    assert "bbbbbbb: compose.yml" in shop.run("stack history shop").out
    monkeypatch.setattr(git, "checked_out", lambda _: Commit(id="a" * 40, time=1))
    for line in ("restart db", "up -d db"):
        told = compose(line).err
        assert "commit aaaaaaa  is older than the running commit bbbbbbb" in told
        assert "warning" not in told


def test_clone_deploys_with_the_dotenv_of_the_cluster(compose, shop):
    web = {"image": "app:${TAG:?}", "env_file": ".env"}
    shop.write({"services": {"web": web}})
    dotenv = Path(".env")
    dotenv.write_text("TAG=latest\nKEY=secret\n")
    compose("up -d")
    dotenv.write_text("TAG=latest\n")
    shop.run("config create shop.swarmlet.env -", stdin="TAG=latest\nKEY=secret\n")
    with shop.unchanged(but_history=True):
        assert "your .env is not read" in compose("up -d").err
        dotenv.unlink()
        assert "the cluster's .env" in shop.run("stack deploy -d -c compose.yml shop").err
    assert "swarmlet config rm shop.swarmlet.env" in compose("down").err
    assert "compose.yml, the cluster's .env" in compose("up -d").err
    assert "KEY=secret" in shop.container("web")["Env"]


def test_a_plan_shows_no_value_of_the_stored_dotenv(compose, shop):
    shop.write({"services": {"web": {"image": "app:1", "env_file": ".env", "command": "run $KEY"}}})
    shop.run("config create shop.swarmlet.env -", stdin="KEY=hunter2")
    told = compose("up -d").err
    shop.run("config rm shop.swarmlet.env")
    shop.run("config create shop.swarmlet.env -", stdin="KEY=hunter3")
    for line in ("stack deploy --diff -c compose.yml shop", "compose up -d"):
        result = shop.run(line)
        assert "changed: Args, Env.KEY" in result.err
        told += result.out + result.err
    history = shop.run("compose history --diff").out
    assert "ContainerSpec.Args" in history
    shop.run("config rm shop.swarmlet.env")
    Path(".env").write_text("KEY=local")
    result = shop.run("stack deploy --diff -c compose.yml shop")
    assert "hunter" not in told + history + result.out + result.err


def test_stored_dotenv_also_replaces_one_that_names_files_in_another_folder(compose, shop):
    Path("deploy").mkdir()
    Path("deploy/app.yml").write_text("services: {web: {image: 'app:1', environment: [KEY]}}")
    dotenv = "COMPOSE_PROJECT_NAME=shop\nCOMPOSE_FILE=deploy/app.yml\nKEY="
    Path(".env").write_text(dotenv + "local")
    shop.run("config create shop.swarmlet.env -", stdin=dotenv + "stored")
    told = compose("up -d").err
    assert shop.container("web")["Env"] == ["KEY=stored"]
    assert "your .env is not read" in told


def test_only_those_who_may_deploy_a_stack_get_its_dotenv(cluster, compose, shop):
    shop.run("config create shop.swarmlet.env -", stdin="COLOUR=blue")
    assert "blue" in compose("config", caller=DEPLOYER).out
    assert "green" in compose("config", env={"COLOUR": "green"}).out
    assert "blue" in shop.run("config inspect --pretty shop.swarmlet.env").out
    viewer = Caller(role=ClientRole.VIEWER, name="eve")
    stranger = Caller(role=ClientRole.DEPLOYER, name="bob", stacks=("blog",))
    for caller in (viewer, stranger):
        assert "COLOUR: red" in compose("config", caller=caller).out.replace('"', "")
        shown = cluster.run("config", "inspect", "--pretty", "shop.swarmlet.env", caller=caller)
        assert "blue" not in shown.out
        assert ("is hidden from your role" in shown.err) == (caller is viewer)


def test_a_dotenv_that_a_deployer_has_stored_is_not_used_by_an_admins_command(compose, shop):
    line = "config create --stack shop shop_eu.swarmlet.env -"
    assert "only if an admin creates it" in shop.run(line, stdin="COLOUR=blue", caller=DEPLOYER).err
    assert "blue" not in compose("-p shop_eu config").out


def test_deployer_deploys_a_fresh_clone_with_the_stored_dotenv(compose, shop):
    shop.run("config create shop.swarmlet.env -", stdin="COLOUR=blue")
    compose("up -d", caller=DEPLOYER)
    assert shop.container("web")["Env"] == ["COLOUR=blue"]


def test_storing_a_dotenv_warns_that_its_project_name_is_ignored_and_says_how_to_replace_it(shop):
    line = "config create shop.swarmlet.env -"
    assert "write name: shop" in shop.run(line, stdin="A=1\nCOMPOSE_PROJECT_NAME=shop").err
    assert "config rm shop.swarmlet.env" in shop.run(line, 4, stdin="A=2").err


@pytest.mark.usefixtures("running")
def test_ps_and_logs_ask_for_the_stored_dotenv_only_to_find_a_file(compose, shop):
    route = "GET /swarmlet/stacks/shop/plans"
    [of_up] = shop.cluster.sent(route)
    compose("ps")
    compose("logs web")
    assert shop.cluster.sent(route) == [of_up]
    shop.run("config create shop.swarmlet.env -", stdin="PART=all")
    shop.file.rename("all.yml")
    shop.file.write_text("include: ['${PART}.yml']")
    assert compose("ps --services").out.split() == ["db", "web"]
