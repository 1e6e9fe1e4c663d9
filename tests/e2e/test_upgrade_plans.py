"""Today's command deploys through a manager of 0.6, whose running work outlasts its upgrade."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from swarmlet.state import formats

from tests.e2e.cluster import FOREVER, IMAGE, diagnosed, eventually
from tests.e2e.test_upgrades import start_release
from tests.releases import FORMATS, RELEASES, TODAY

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

DEPLOY = ("stack", "deploy", "--resolve-image=never", "-c", "-")


def release(number: int, gate) -> str:
    """A stack whose migration lasts until the folder ``gate`` has a file with its number."""
    app = {"image": IMAGE, "init": True, "environment": {"V": str(number)}}
    migrate = app | {
        "command": ["sh", "-c", f"until test -e /gate/{number}; do sleep 1; done"],
        "volumes": [f"{gate}:/gate:ro"],
        "depends_on": ["db"],
        "deploy": {"mode": "replicated-job"},
    }
    server = app | {"command": list(FOREVER)}
    web = server | {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    return json.dumps({"services": {"db": server, "migrate": migrate, "web": web}})


def test_a_plan_and_a_rollback_that_a_manager_of_0_6_has_begun_end_after_its_upgrade(
    make_playground, tmp_path
):
    (commit,) = (each for each in RELEASES if FORMATS[each] == formats.V0_6)
    mixed = start_release(make_playground, commit, tmp_path, ("m1",))
    cluster = mixed.cluster
    gate = tmp_path / "gate"
    gate.mkdir()
    (gate / "1").touch()

    def versions(stack: str) -> list[str]:
        specs = (cluster.get("m1", f"/services/{stack}_{name}")["Spec"] for name in ("db", "web"))
        return [spec["TaskTemplate"]["ContainerSpec"]["Env"][0] for spec in specs]

    def migrates(stack: str) -> bool:
        tasks = cluster.get("m1", "/tasks", service=f"{stack}_migrate")
        return any(task["Status"]["State"] == "running" for task in tasks)

    def state(stack: str) -> str:
        return cluster.get("m1", f"/swarmlet/stacks/{stack}/deployments")[0]["State"]

    with ThreadPoolExecutor() as pool, diagnosed(cluster.playground):
        mixed.swarmlet("m1", "update", "--down-after=2m")
        for stack in ("shop", "blog"):
            cluster.swarmlet("m1", *DEPLOY, stack, stdin=release(1, gate))
            if stack == "shop":  # the command plans these too
                cluster.swarmlet("m1", "stop", "shop_db", "shop_web")
                cluster.swarmlet("m1", "start", "shop_db", "shop_web")
            # The command only watches, and may well lose its manager in the upgrade.
            pool.submit(cluster.swarmlet, "m1", *DEPLOY, stack, stdin=release(2, gate), check=False)
            eventually(lambda: migrates(stack), "the migration runs")  # noqa: B023
        cluster.swarmlet("m1", "stack", "rollback", "--detach", "blog")
        assert versions("shop") == versions("blog") == ["V=2", "V=1"]

        mixed.install("m1", TODAY)
        (gate / "2").touch()
        eventually(lambda: state("shop") == state("blog") == "succeeded", "both have ended")
        assert (versions("shop"), versions("blog")) == (["V=2", "V=2"], ["V=1", "V=1"])

        # The version that 0.6 has proven is the one to return to.
        cluster.swarmlet("m1", "stack", "rollback", "shop")
        assert versions("shop") == ["V=1", "V=1"]

        # Docker's client sends no plan, and what it has deployed is a version to return to as well.
        file = tmp_path / "wiki.json"
        for number in (1, 2):
            web = {"image": IMAGE, "init": True, "command": "sleep 1000"}
            web["environment"] = [f"V={number}"]
            file.write_text(json.dumps({"services": {"db": web, "web": web}}))
            cluster.docker("m1", *DEPLOY[:-1], str(file), "wiki")
            eventually(lambda: state("wiki") == "succeeded", "Docker's deployment is judged")
        cluster.swarmlet("m1", "stack", "rollback", "wiki")
        cluster.docker("m1", "service", "update", "--detach", "--env-add", "V=3", "wiki_web")
        assert versions("wiki") == ["V=1", "V=3"]
        cluster.docker("m1", "service", "rollback", "--detach", "wiki_web")
        assert versions("wiki") == ["V=1", "V=1"]
