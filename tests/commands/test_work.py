"""``work`` for volumes and for the whole cluster."""

from swarmlet.cli.machines.upgrade_record import note_nodes_left
from swarmlet.cli.swarm_import.survey import RecordStore

from tests.commands.outages import take_down
from tests.sim.cluster.archivist import PLACE
from tests.sim.cluster.backups import DAY
from tests.sim.cluster.keeper import writer_spec


def states(cluster):
    return {work["Name"]: work["State"] for work in cluster.get("/swarmlet/work")["Work"]}


def test_backups_of_the_cluster_and_of_a_volume_are_followed_and_a_restore_is_cancelled(
    cluster, tmp_path
):
    (tmp_path / "keys").write_text("AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n")
    cluster.create(writer_spec("db", "data", {}))
    cluster.sleep(1.5)
    cluster.ok("backup", "enable", "--env-file", "keys", PLACE)
    cluster.ok("backup", "now", "--detach")
    assert "volumes left: data" in cluster.ok("work", "follow", "backup").err
    assert states(cluster) == {"backup": "succeeded", "data": "succeeded"}

    # An earlier success has the same ID as this backup.
    cluster.ok("backup", "now", "--detach")
    follower = cluster.start("work", "follow", "data")
    cluster.sleep(0.02)
    cluster.ok("work", "cancel", "data")
    assert cluster.finish(follower).status == 9

    cluster.ok("volume", "restore", "--yes", "--detach", "data")
    assert "restore of data is cancelled" in cluster.ok("work", "cancel", "data").err
    cluster.sleep(3)
    assert not cluster.world.view.volumes.get("data").restored_as


def test_cancelling_encryption_turns_it_off_again_and_a_stuck_stage_is_a_problem(cluster):
    cluster.post("/swarmlet/encryption/change", {"Enabled": True})
    follower = cluster.start("work", "follow", "encryption")
    cluster.until(lambda: "receive" in follower.err)
    cluster.ok("work", "cancel", "encryption")
    assert cluster.finish(follower).status == 9
    assert "it is off" in cluster.ok("work", "follow", "encryption").out

    swarm = cluster.get("/swarm")
    swarm["Spec"]["Labels"]["swarmlet.network.encrypt"] = "receive"
    cluster.post(f"/swarm/update?version={swarm['Version']['Index']}", swarm["Spec"])
    cluster.ok("status")
    cluster.sleep(50)
    assert "nodes send unencrypted packets" in cluster.run("status").out
    cluster.ok("update", "--no-encrypt")
    cluster.ok("status")


def test_a_ca_rotation_cannot_be_cancelled_and_names_the_down_node_that_it_waits_for(make_cluster):
    cluster = make_cluster(workers=1)
    take_down(cluster, "n2")
    cluster.ok("ca", "--rotate", "--detach")
    assert "cannot be cancelled" in cluster.run("work", "cancel", "ca").err
    follower = cluster.start("work", "follow", "ca")
    cluster.until(lambda: "down: n2" in follower.err)
    cluster.ok("node", "rm", "n2")
    assert cluster.finish(follower).status == 0


def test_an_import_or_upgrade_is_listed_as_stopped_halfway_once_its_command_is_gone(cluster):
    with cluster.app() as app:

        def call(method, path, body):
            return app.client.call(method, path, body=body)

        store = RecordStore(app.client, "source")
        store.record.project = "shop"
        store.record.started = {"shop_web": ()}
        store.save()
        note_nodes_left(call, ["n1", "n2"])
        note_nodes_left(call, ["n2"])
        RecordStore(app.client, "source").note_stop()
        assert states(cluster) == {"import": "running", "upgrade": "running"}
        store.note_stop()
        assert states(cluster) == {"import": "halfway", "upgrade": "running"}
        cluster.world.time_skipped += DAY
        out = cluster.run("status").out
        assert "the import of shop has stopped halfway" in out
        assert "nodes left: n2" in out
        store.record.done = {"shop_web"}
        store.save()
        note_nodes_left(call, [])
        assert states(cluster) == {"import": "succeeded"}

        cluster.ok("config", "create", "swarmlet-upgrade", "-", stdin="a user's own")
        note_nodes_left(call, [])
        assert cluster.get("/configs/swarmlet-upgrade")


def test_a_deployers_config_is_not_mistaken_for_the_record_of_an_upgrade(cluster):
    labels = {"swarmlet.work.left": "n1", "com.docker.stack.namespace": "shop"}
    cluster.post("/configs/create", {"Name": "swarmlet-upgrade", "Data": "eA==", "Labels": labels})
    assert states(cluster) == {}


def test_cancel_refuses_a_name_that_a_stack_shares_with_other_work(cluster):
    cluster.post("/swarmlet/stacks/encryption/plans/p1/wait", {"Kind": "stop"})
    cluster.post("/swarmlet/encryption/change", {"Enabled": True})
    assert cluster.run("work", "cancel", "encryption").status == 2
    listed = cluster.get("/swarmlet/work")["Work"]
    assert [work["State"] for work in listed] == ["running", "waiting"]


def test_work_ls_explains_that_an_older_manager_has_no_list_of_work(cluster):
    cluster.script("GET /swarmlet/work", (404, {"message": "page not found"}))
    assert "older release" in cluster.run("work", "ls").err
