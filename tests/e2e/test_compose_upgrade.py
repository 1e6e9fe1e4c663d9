"""A Compose project of swarmlet 0.6 keeps its containers and host names after the upgrade."""

import json
import sys

import pytest

from tests.e2e import database, postgres
from tests.e2e.cluster import diagnosed, eventually
from tests.e2e.test_upgrades import start_release
from tests.releases import RELEASES

pytestmark = [pytest.mark.release, *database.MARKS]

#: The last release that gave each task a new container.
RELEASE_0_6 = RELEASES[5]


def write_project(cluster, folder):
    image = cluster.engine("m1", "inspect", "-f", "{{.Id}}", postgres.IMAGE).stdout.strip()
    db = {
        "image": image,
        "restart": "always",
        "stop_signal": "SIGINT",
        "volumes": [f"data:{postgres.DATA}", "./note:/note:ro"],
        "healthcheck": {"test": "psql -c 'select 1'", "interval": "1s", "start_period": "2m"},
        "deploy": {"x-swarmlet": {"volumes": {"database": "postgres", "copies": 2}}},
    }
    folder.mkdir()
    (folder / "note").write_text("first")
    (folder / "compose.yml").write_text(
        json.dumps({"services": {"db": db}, "volumes": {"data": {}}})
    )


@pytest.mark.timeout(900)
def test_a_database_keeps_its_container_and_its_name_after_the_upgrade(make_playground, tmp_path):
    mixed = start_release(make_playground, RELEASE_0_6, tmp_path, ("m1", "w1"))
    cluster = mixed.cluster
    project = ("compose", "--project-directory", str(tmp_path / "shop"))

    def server():
        def healthy():
            found = cluster.containers("shop_db")
            return len(found) == 1 and "(healthy)" in found[0]["Status"] and found[0]

        return eventually(healthy, "the database is healthy", within=database.WITHIN)

    def inside(*words):
        return cluster.swarmlet("m1", *project, "exec", "-T", "db", *words).stdout.strip()

    with diagnosed(cluster.playground):
        mixed.swarmlet("m1", "update", "--down-after=2m")
        postgres.import_image(cluster, tmp_path)
        # Each import has an ID of its own, and a node that lacks the ID would ask a registry.
        cluster.engine("m1", "save", "-o", str(tmp_path / "image.tar"), postgres.IMAGE)
        cluster.engine("w1", "load", "-i", str(tmp_path / "image.tar"))
        write_project(cluster, tmp_path / "shop")
        older = ("env", f"PYTHONPATH={mixed.released}", sys.executable, "-P", "-m", "swarmlet")
        up = cluster.playground.run("m1", *older, *project, "up", "--wait", check=False)
        assert up.returncode == 0, up.stderr
        first = server()
        mixed.upgrade("w1", "m1")
        assert server()["Id"] == first["Id"]
        inside("psql", "-c", "create table t as select 1")

        cluster.engine(first["Host"], "kill", first["Id"])
        assert server()["Id"] == first["Id"]
        (tmp_path / "shop" / "note").write_text("second")
        cluster.swarmlet("m1", *project, "restart")
        assert server()["Id"] == first["Id"]
        assert inside("sh", "-c", "cat /note") == "second"

        cluster.swarmlet("m1", "node", "drain", "--wait", first["Host"])
        assert server()["Host"] != first["Host"]
        assert inside("sh", "-c", "hostname") == first["Id"][:12]
        assert inside("psql", "-Atc", "table t") == "1"
