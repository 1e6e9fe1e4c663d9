"""Unpacked secrets, files that are placed into volumes, subpaths and anchors on real engines."""

from tests.e2e import mounted_files
from tests.e2e.cluster import eventually

#: Managers and workers of its playground.
HOSTS = (1, 2)


def test_a_later_deployment_does_not_overwrite_files_that_containers_have_changed(cluster):
    with mounted_files.deployed(cluster, "w1") as stack:
        stack.check_what_containers_see()
        declared = cluster.client("m1").get(
            "/swarmlet/images/volumes", {"image": mounted_files.OF_APP}
        )
        assert declared == {"Volumes": ["/data"]}
        one_off = cluster.swarmlet("m1", "run", "files_part", "cat", "/etc/one", "/part/x")
        assert one_off.stdout == "1y\nx\n"

        move = cluster.swarmlet("m1", "volume", "move", "files_data", "w2", check=False)
        assert "stands for a folder of node w1" in move.stderr
        mounted_files.make_image(cluster, "w2")
        cluster.swarmlet("m1", "volume", "move", "--force", "files_data", "w2")
        eventually(lambda: cluster.places("files_app") == {"w2": 1}, "the tasks follow")

        stack.inside("app", "rm /data/b")
        output = stack.deploy("2")
        assert "your version of /data/b, /data/one is not applied" in output
        assert stack.inside("app", "cat /data/a /data/one; ls /data/b").startswith("21y\nls:")
