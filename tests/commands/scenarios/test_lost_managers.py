"""Managers are lost for good or come back with an old disk, and an operator recovers."""

import json
import shutil

from swarmlet.errors import AFTER_ROLLBACK
from swarmlet.security.keyring import Keyring

from tests.commands.scenarios.nodes import (
    FORCE_NEW_CLUSTER,
    LEAVE_BY_FORCE,
    boot,
    crash,
    daemon_stopped,
    info,
    is_stale,
    join,
    join_token,
    listed_nodes,
    managers,
    power_off,
    refusal,
    times_logged,
    wait_down,
    wait_ready,
)
from tests.commands.scenarios.services import (
    containers,
    create,
    mounted_text,
    running,
    service_names,
    starts,
    wait_one_in_each_slot,
    wait_places,
)
from tests.sim.cluster.disk import write_image


def force_new_cluster(cluster, name: str) -> None:
    """Force a cluster once the manager has noticed that it lacks a quorum."""
    cluster.until(lambda: is_stale(cluster, name))
    cluster.ok(*FORCE_NEW_CLUSTER, on=name)


def test_a_manager_whose_disk_was_set_back_halts_until_it_is_demoted_and_promoted(make_cluster):
    cluster = make_cluster(managers=3)
    old_disk = cluster.machines["n3"].disk.image()
    create(cluster, "later", "--replicas=0")
    create(cluster, "latest", "--replicas=0", on="n3")
    with daemon_stopped(cluster, "n3") as directory:
        write_image(directory, old_disk)
    cluster.until(lambda: AFTER_ROLLBACK in info(cluster, "n3")["Error"])
    assert times_logged(cluster, "n3", "manager-stopped")
    assert "this manager has stopped" in refusal(cluster, "node", "ls", on="n3")
    cluster.until(lambda: times_logged(cluster, "n1", "manager-lost-its-log"))
    create(cluster, "meanwhile", "--constraint=node.hostname==n3")
    assert "there would be two clusters" in refusal(cluster, *FORCE_NEW_CLUSTER, on="n3")

    cluster.ok("node", "demote", "n3")
    cluster.ok("node", "promote", "n3")
    assert list(directory.glob("set-aside/*/raft/*"))
    wait_ready(cluster)
    assert managers(cluster, "n3") == {"n1", "n2", "n3"}
    assert service_names(cluster, "n3") == {"later", "latest", "meanwhile"}


def test_a_sole_manager_whose_disk_was_set_back_halts_until_force_new_cluster(make_cluster):
    cluster = make_cluster(workers=1)
    create(cluster, "early", "--constraint=node.role==worker")
    old_disk = cluster.machines["n1"].disk.image()
    create(cluster, "late", "--constraint=node.role==worker")
    early = starts(cluster, "early")
    late = starts(cluster, "late")

    with daemon_stopped(cluster, "n1") as directory:
        write_image(directory, old_disk)
    cluster.until(lambda: AFTER_ROLLBACK in info(cluster, "n1")["Error"])
    assert times_logged(cluster, "n1", "manager-stopped")
    crash(cluster, "n1")
    assert "node n2 has obeyed a later state" in info(cluster, "n1")["Error"]
    assert "this manager has stopped" in refusal(cluster, "node", "ls")
    assert starts(cluster, "late") == late

    cluster.ok(*FORCE_NEW_CLUSTER)
    wait_ready(cluster)
    cluster.until(lambda: not containers(cluster, "late"))
    assert starts(cluster, "early") == early
    assert info(cluster, "n1")["Error"] == info(cluster, "n2")["Error"] == ""


def test_a_cluster_and_its_secret_are_restored_from_a_demoted_managers_log(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok("secret", "create", "word", "-", stdin="sesame")
    cluster.ok("node", "promote", "n2")
    cluster.ok("node", "demote", "n2")
    cluster.until(lambda: times_logged(cluster, "n2", "log-set-aside"))
    power_off(cluster, "n1")
    with daemon_stopped(cluster, "n2") as directory:
        shutil.copytree(directory / "set-aside" / "1", directory, dirs_exist_ok=True)
    assert "set aside" in info(cluster, "n2")["Error"]

    cluster.ok(*FORCE_NEW_CLUSTER, on="n2")
    assert managers(cluster) == {"n2"}
    create(cluster, "reader", "--secret=word", "--constraint=node.hostname==n2", on="n2")
    [reader] = running(cluster, "reader")
    assert mounted_text(reader, "/run/secrets/word") == "sesame"


def test_force_new_cluster_keeps_containers_and_lost_managers_return_as_workers(make_cluster):
    cluster = make_cluster(managers=3, workers=1)
    assert "have a quorum" in refusal(cluster, *FORCE_NEW_CLUSTER)
    cluster.ok("secret", "create", "word", "-", stdin="sesame")
    create(cluster, "web", "--replicas=4", "--secret=word")
    before = cluster.get("/swarm")
    power_off(cluster, "n2", "n3")
    survivors = starts(cluster, "web")
    assert len(survivors) == 2

    force_new_cluster(cluster, "n1")
    after = cluster.get("/swarm")
    assert (after["ID"], after["JoinTokens"]) == (before["ID"], before["JoinTokens"])
    assert managers(cluster) == {"n1"}
    wait_one_in_each_slot(cluster, "web", 4)
    assert survivors <= starts(cluster, "web")

    with daemon_stopped(cluster, "n1", kill=True) as directory:  # as if killed before it was done
        file = directory / "node.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {"alone": True}))
    boot(cluster, "n2", "n3")
    wait_ready(cluster)
    assert managers(cluster) == {"n1"}
    cluster.ok("node", "promote", "n2", "n3")
    assert managers(cluster, "n3") == {"n1", "n2", "n3"}


def test_a_split_into_two_clusters_is_reported_until_one_is_given_up(make_cluster):
    def all_report_it() -> bool:
        return all("two clusters" in info(cluster, name)["Error"] for name in cluster.machines)

    cluster = make_cluster(managers=3)
    power_off(cluster, "n1", "n2")
    force_new_cluster(cluster, "n3")
    create(cluster, "made-by-n3", "--replicas=0", on="n3")
    power_off(cluster, "n3")
    boot(cluster, "n1", "n2")
    wait_down(cluster, "n3")
    create(cluster, "made-by-n1", "--replicas=0")

    boot(cluster, "n3")
    cluster.until(all_report_it)
    crash(cluster, "n1")
    cluster.until(all_report_it)
    assert "two clusters" in cluster.ok("node", "ls").err
    cluster.until(lambda: times_logged(cluster, "n3", "split-cluster-detected"))
    cluster.until(lambda: not is_stale(cluster, "n1") and not is_stale(cluster, "n2"))
    assert service_names(cluster, "n1") == service_names(cluster, "n2") == {"made-by-n1"}

    cluster.ok(*LEAVE_BY_FORCE, on="n3")
    cluster.until(lambda: not info(cluster, "n1")["Error"])
    wait_ready(cluster, "n1", "n2")
    cluster.ok("node", "demote", "n3")
    cluster.ok("node", "rm", "--force", "n3")
    join(cluster, "n3", "manager")
    wait_ready(cluster)
    assert managers(cluster) == {"n1", "n2", "n3"}


def test_a_cluster_that_lost_all_managers_is_restored_from_a_backup(make_cluster, tmp_path):
    cluster = make_cluster(workers=1, spare=1)
    cluster.ok("secret", "create", "key", "-", stdin="sesame")
    create(cluster, "web", "--replicas=2", "--secret=key", "--publish=8080:80")
    [on_manager] = starts(cluster, "web", "n1")
    [on_worker] = starts(cluster, "web", "n2")
    cluster.ok("update", "--autolock=true")
    token = join_token(cluster)
    (tmp_path / "words").write_text("correct horse\n")
    backup = ("--passphrase-file=words", "all.swarm")
    cluster.ok("system", "backup", *backup)
    assert "still runs" in refusal(cluster, "system", "restore", *backup, on="n3")

    with daemon_stopped(cluster, "n1", kill=True) as directory:
        write_image(directory, {})
    cluster.ok("system", "restore", *backup)
    assert join_token(cluster) == token
    assert Keyring(directory / "raft.key").is_locked()
    cluster.until(lambda: on_manager not in starts(cluster, "web"))
    wait_places(cluster, "web", n1=2, n2=1)
    for container in running(cluster, "web", "n1"):
        assert mounted_text(container, "/run/secrets/key") == "sesame"

    cluster.until(lambda: times_logged(cluster, "n2", "certificate-no-longer-trusted"))
    assert on_worker in starts(cluster, "web")
    assert listed_nodes(cluster).keys() == {"n1"}
    cluster.ok(*LEAVE_BY_FORCE, on="n2")
    join(cluster, "n2")
    wait_ready(cluster, "n1", "n2")
