"""A stack remembers its files, variables, commit and person, and the cluster may have its .env."""

from pathlib import Path

import pytest
from swarmlet.cli import git
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.origins import Commit

BLUE = {"COLOUR": "blue"}
ROUTE = "services: {web: {deploy: {x-swarmlet: {http: {hosts: [shop.test], port: 80}}}}}"
DEPLOYER = Caller(role=ClientRole.DEPLOYER, name="ci", stacks=("shop",))


def test_deployment_without_the_second_file_stops_until_it_is_confirmed(compose, shop):
    Path("compose.swarmlet.yml").write_text(ROUTE)
    compose("up -d")
    first, _verdict = compose("up -d").err.splitlines()
    assert first.startswith("shop on ")
    assert first.endswith(": compose.yml, compose.swarmlet.yml")
    Path("compose.swarmlet.yml").unlink()
    compose("up -d db")
    with shop.unchanged():
        refusal = shop.run("stack deploy -c compose.yml shop", 7).err
        assert "with compose.swarmlet.yml, which is missing" in refusal
        assert "needs --accept-inputs" in compose("up --dry-run").err
    assert "the route shop.test of shop_web ends" in compose("up -d --accept-inputs").err
    compose("-f - up -d", stdin=shop.file.read_text(), env=BLUE)
    assert shop.history()[0]["Origin"] == {"Files": ["stdin"], "Variables": ["COLOUR"]}


def test_a_deployed_variable_is_still_required_after_other_commands_and_a_rollback(compose, shop):
    compose("up --wait", env=BLUE)
    compose("restart web")
    compose("up -d --no-recreate")
    shop.run("service update -d --env-add A=1 shop_db")
    assert "with COLOUR (here missing or empty)" in compose("up -d", 7).err
    compose("up -d --accept-inputs")
    shop.run("stack rollback --to 1 shop")
    compose("up -d", 7)
    assert shop.container("web")["Env"] == ["COLOUR=blue"]
    assert shop.history()[0]["Origin"]["Variables"] == ["COLOUR"]


def test_an_earlier_compose_file_may_be_left_out_if_that_changes_no_service(compose, shop):
    Path("more.yml").write_text("services: {web: {restart: always}}")
    compose("-f compose.yml -f more.yml up -d")
    shop.run("stack deploy -c compose.yml shop")
    compose("up -d", env=BLUE)
    assert shop.container("web")["Env"] == ["COLOUR=blue"], "more.yml is no longer asked for"


def test_the_yes_option_does_not_accept_a_missing_variable(compose, shop):
    compose("up -d -y", env=BLUE)
    with shop.unchanged():
        assert "add --accept-inputs" in compose("up -d --yes", 7).err


def test_service_of_a_file_that_is_left_out_is_pruned_with_a_warning(compose, shop):
    Path("more.yml").write_text("services: {cache: {image: 'db:17'}}")
    compose("-f compose.yml -f more.yml up -d cache")
    told = compose("up -d --remove-orphans").err
    assert "shop_cache is an orphan: it was deployed with more.yml" in told
    assert shop.services() == ["db", "web"]


@pytest.mark.parametrize(
    ("file", "dotenv", "ignored"),
    [
        ("more.yml", "COMPOSE_FILE=compose.yml:more.yml", ".env"),
        ("compose.override.yml", "", "compose.override.yml"),
    ],
)
def test_remove_orphans_is_refused_in_a_clone_that_lacks_a_file_which_git_ignores(
    compose, shop, file, dotenv, ignored
):
    Path(file).write_text("services: {cache: {image: 'db:17'}}")
    Path(".env").write_text(dotenv)
    compose("up -d cache db")
    Path(ignored).unlink()
    assert "--remove-orphans would remove it" in compose("up -d db").err
    with shop.unchanged():
        assert f"with {file}, which is missing" in compose("up -d --remove-orphans db", 7).err
    assert "unchanged" not in compose("-f compose.yml up -d --remove-orphans db").err
    assert shop.services() == ["db"]


def test_clone_without_the_variable_of_a_profile_does_not_prune_its_services(shop):
    file = {"services": {"web": {"image": "app:1"}, "db": {"image": "app:1", "profiles": ["own"]}}}
    Path(".env").write_text("COMPOSE_PROFILES=own")
    shop.deploy(file, "-d")
    Path(".env").unlink()
    assert "with COMPOSE_PROFILES" in shop.deploy(file, "-d", "--prune", status=7).err
    shop.deploy(file, "-d", "--prune", "--profile=own")
    shop.deploy(file, "-d", "--prune")
    assert shop.services() == ["web"]


def test_stack_deploy_refuses_to_prune_a_service_from_compose_swarmlet_yml(compose, shop):
    Path("compose.swarmlet.yml").write_text("services: {cache: {image: 'db:17'}}")
    compose("up -d cache")
    shop.run("stack deploy --prune -c compose.yml shop", 7)
    assert shop.services() == ["cache"]


@pytest.mark.usefixtures("running")
def test_a_new_override_file_is_deployed_only_if_the_command_names_it(compose):
    Path("compose.override.yml").write_text("services: {db: {environment: [TRUST=all]}}")
    compose("up -d --no-deps web")
    assert "without compose.override.yml" in compose("up -d", 7).err
    compose("-f compose.yml -f compose.override.yml up -d")


@pytest.mark.usefixtures("running")
def test_a_queued_deployment_is_refused_if_it_lacks_a_variable_of_the_one_before_it(cluster, shop):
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


def test_up_and_restart_warn_if_the_checkout_is_older_than_the_deployed_commit(
    compose, shop, monkeypatch
):
    monkeypatch.setattr(git, "checked_out", lambda _: Commit(id="b" * 40, time=2))
    compose("up -d db")
    assert "bbbbbbb: compose.yml" in shop.run("stack history shop").out
    monkeypatch.setattr(git, "checked_out", lambda _: Commit(id="a" * 40, time=1))
    for line in ("restart db", "up -d db"):
        assert "aaaaaaa is older than the running commit bbbbbbb" in compose(line).err


def test_clone_deploys_with_the_dotenv_of_the_cluster(compose, shop):
    web = {"image": "app:${TAG:?}", "env_file": ".env"}
    shop.write({"services": {"web": web}})
    dotenv = Path(".env")
    dotenv.write_text("TAG=latest\nKEY=secret\n")
    compose("up -d")
    dotenv.write_text("TAG=latest\n")
    assert "with KEY" in compose("up -d", 7).err
    shop.run("config create shop.swarmlet.env -", stdin="TAG=latest\nKEY=secret\n")
    with shop.unchanged(but_history=True):
        assert "your .env is not read" in compose("up -d").err
        dotenv.unlink()
        assert "the cluster's .env" in shop.run("stack deploy -d -c compose.yml shop").err
    assert "swarmlet config rm shop.swarmlet.env" in compose("down").err
    assert "compose.yml, the cluster's .env" in compose("up -d").err
    assert "KEY=secret" in shop.container("web")["Env"]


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
