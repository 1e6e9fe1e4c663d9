"""Advice for a Compose project is in Compose's dialect, and does its job when it is followed."""

import re
import shutil

import pytest
from swarmlet.model.publish_addresses import OVERRIDE
from swarmlet.model.schedules import labels as schedules
from swarmlet.model.stack_dialect import label_change, service_command
from swarmlet.state.stacks.deployments import advised_command

from tests.commands.compose.conftest import Project

WEB = "services: {web: {image: app:latest, restart: always}}"


def advised(text: str) -> str:
    """The first ``compose`` command in a text, without the program's name."""
    return re.search(r"swarmlet (compose -p shop [\w -]*\w)", text)[1]


def edit(shop, keys: str) -> None:
    """Add keys to the service ``db``."""
    (shop.folder / "compose.override.yml").write_text(f"services:\n  db:\n    {keys}\n")


@pytest.fixture
def elsewhere(shop, compose, tmp_path, monkeypatch):
    """Deploys ``web`` with a mounted file, and goes to a project that has another such file."""
    shop.write("""
services:
  web: {image: app:latest, restart: always, volumes: [./site.conf:/site.conf:ro]}
  db: {image: db:17, restart: always}
""")
    (shop.folder / "site.conf").write_text("shop")
    compose("up -d")
    blog = shutil.copytree(shop.folder, tmp_path / "blog")
    (blog / "site.conf").write_text("blog")
    monkeypatch.chdir(blog)
    shop.take_events()


@pytest.mark.parametrize(
    "line",
    ["service why shop_web", "service update -d --label-add a=1 shop_web", "task restart shop_web"],
)
def test_a_service_is_started_from_any_folder_and_keeps_its_files(shop, elsewhere, line):
    before = shop.container("web")
    shop.run("stop shop_web")
    done = shop.cluster.run(*line.split())
    assert "swarmlet service" not in done.out + done.err
    shop.run(re.search(r"swarmlet ([\w -]*start \w+)", done.out + done.err)[1])
    assert (shop.running(), shop.container("web")) == (["db", "web"], before)


def test_a_project_is_started_from_any_folder_and_keeps_its_files(shop, elsewhere):
    before = shop.container("web")
    shop.run("stop shop")
    shop.run(advised_command(shop.cluster.world.view, "shop", "start").removeprefix("swarmlet "))
    assert (shop.running(), shop.container("web")) == (["db", "web"], before)


@pytest.mark.parametrize("verb", ["stop", "rm"])
def test_one_service_is_ended_from_any_folder(shop, elsewhere, verb):
    spec = shop.cluster.world.view.service_by_name("shop_db").spec
    shop.run(advised(service_command(spec, verb)), terminal=True, stdin="y\n")
    assert (shop.running(), "db" in shop.services()) == (["web"], verb == "stop")


def test_the_containers_of_a_stopped_service_are_listed_from_any_folder(shop, elsewhere):
    shop.run("stop shop_web")
    said = shop.cluster.run("exec", "shop_web", "true").err
    listed = shop.run(advised(said.partition(" shows its tasks")[0])).out
    assert "web" in listed
    assert "db" not in listed


def test_a_detached_deployment_is_followed_in_its_dialect(shop):
    said = shop.deploy(WEB, "--as-compose", "--detach").err
    assert said.endswith("follow it with: swarmlet compose -p shop ps\n")


def test_a_job_is_run_again_by_the_advised_up(shop, compose):
    shop.write("services: {once: {image: completes:2, deploy: {mode: replicated-job}}}")
    compose("up --wait --pull never")
    shop.take_events()
    shop.run(advised(shop.cluster.run("job", "run", "shop_once").err))
    assert shop.take_starts() == ["once"]


def test_a_risk_ends_when_the_advised_compose_key_is_set(make_cluster, tmp_path, monkeypatch):

    monkeypatch.chdir(tmp_path)
    shop = Project(make_cluster(workers=1))
    shop.write("services: {db: {image: db:17, volumes: [data:/data]}}\nvolumes: {data: {}}")
    shop.run("compose -p shop up --wait")

    def advice() -> list[str]:
        risks = shop.cluster.get("/swarmlet/risks")
        return [risk["Advice"] for risk in risks if risk["Kind"] == "one-disk"]

    [said] = advice()
    assert "service update" not in said
    edit(shop, re.match("set (.*) for shop_db in its Compose file", said)[1])
    shop.run(advised(said))
    assert not advice()


def test_the_edit_and_the_options_of_a_change_set_the_same_labels(shop, compose):
    values = {schedules.SCHEDULE: "@daily", schedules.SUSPEND: "false", OVERRIDE: "true"}
    change = label_change(values)
    wanted = {label.name: value for label, value in values.items()}
    job = {"image": "app:latest", "deploy": {"mode": "replicated-job"}}
    shop.write({"services": {"db": job}})
    edit(shop, change.edit.removeprefix("set "))
    compose("up -d")
    assert shop.spec("db")["Labels"].items() >= wanted.items()
    options = change.options.replace("--label-add", "--label")
    shop.run(f"service create -d --name shop_own --mode replicated-job {options} app:latest")
    assert shop.spec("own")["Labels"].items() >= wanted.items()
