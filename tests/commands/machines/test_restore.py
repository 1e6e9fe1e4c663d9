"""``setup --restore``: which cluster it goes on with, and what it says at its end."""

import pytest
from swarmlet.cli.app import App
from swarmlet.cli.service import comeback
from swarmlet.host.core.checks import PROBLEM, HostCheckResult
from swarmlet.security import backups

from tests.cases import few_of
from tests.commands.https.routes import create_site
from tests.commands.outages import crash_for, take_down
from tests.commands.service.helpers import create, start, update
from tests.sim.cluster.archivist import PLACE
from tests.sim.cluster.engine import LISTENS_AFTER

pytestmark = pytest.mark.usefixtures("rare_polls")

FROM_FILE = "prod.swarm --passphrase-file backup.env"
FROM_PLACE = f"{PLACE} --env-file backup.env"


class Disaster:
    """The manager n1 is lost, and the cluster comes back on n2."""

    def __init__(self, cluster, logins):
        self.cluster = cluster
        self.logins = logins

    def save(self):
        self.cluster.ok("system", "backup", *FROM_FILE.split())

    def strike(self):
        self.save()
        self.cluster.machines["n1"].power_off()

    def restore(self, options=FROM_FILE, on="n2"):
        line = f"setup --skip-traffic-check --name prod --restore {options} {on}"
        return self.logins.run(*line.split(), on=on)

    def refusal(self, options=FROM_FILE, on="n2"):
        result = self.restore(options, on)
        assert result.status == 1, result.err
        return result.err


@pytest.fixture
def make_disaster(make_logins, tmp_path, monkeypatch):
    keys = "RESTIC_PASSWORD=words\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n"
    (tmp_path / "backup.env").write_text(keys)
    # The command keeps the socket of the new manager, since ssh is not simulated.
    monkeypatch.setattr(App, "use_only", lambda *_: None)
    return lambda **options: Disaster(*make_logins(**options))


@pytest.fixture
def disaster(make_disaster):
    return make_disaster(spare=1)


@pytest.fixture
def cluster(disaster):
    return disaster.cluster


def test_a_repeated_restore_continues_only_a_cluster_that_the_same_restore_has_begun(
    disaster, cluster, tmp_path
):
    disaster.save()
    assert "is a node of a cluster that runs" in disaster.refusal(on="n1")
    cluster.machines["n1"].power_off()
    for _ in range(2):
        assert disaster.restore().status == 0
    assert "is a node of a real cluster" in disaster.refusal(f"{FROM_FILE} --rehearse")
    assert "restored from another backup: prod.swarm" in disaster.refusal(FROM_PLACE)
    other = backups.seal(b"state", "RESTIC_PASSWORD=words", taken_at="2020-01-01T00:00:00Z")
    (tmp_path / "prod.swarm").write_bytes(other)
    assert "restored from another backup" in disaster.refusal()


def test_a_repeated_restore_continues_the_recovery_unless_it_names_another_backup(
    disaster, cluster
):
    cluster.ok("backup", "enable", *FROM_PLACE.split())
    *_, ident = cluster.world.volumes.state_restic.snapshots
    cluster.machines["n1"].power_off()
    assert disaster.restore(FROM_PLACE).status == 0
    for option in ("", f"--backup {ident[:8]}"):
        assert "Their recovery goes on" in disaster.restore(f"{FROM_PLACE} {option}").err
    assert "from another backup" in disaster.refusal(f"{FROM_PLACE} --backup ffffffff")


def test_a_complete_recovery_reminds_the_user_to_change_dns_and_to_renew_clients(disaster, cluster):
    create_site(cluster, "shop.test", replicas=1)
    cluster.ok("client", "create", "ci", "--role", "viewer")
    disaster.strike()
    result = disaster.restore()
    assert result.status == 0
    assert "The cluster default is back, and its services run" in result.err
    assert "point the DNS records of shop.test at the new machines: n2" in result.err
    assert "swarmlet client renew" in result.err


def test_a_rehearsal_gives_no_dns_advice_and_cannot_be_continued_as_a_real_recovery(
    disaster, cluster
):
    create_site(cluster, "shop.test", replicas=1)
    disaster.save()
    result = disaster.restore(f"{FROM_FILE} --rehearse")
    assert "This cluster is a rehearsal" in result.err
    assert (result.status, "Left to you" in result.err) == (0, False)
    assert "is a node of a rehearsal" in disaster.refusal()


def test_a_restore_names_each_service_that_fails_to_run(disaster, cluster):
    for name in ("db", "web"):
        create(cluster, name=name, image="crashes:1")
    disaster.strike()
    result = disaster.restore()
    assert (result.status, "is back in part" in result.err) == (9, True)
    assert "service web does not run as asked: web.1 on n2: task: non-zero exit (1)" in result.err
    assert "error: the recovery is not complete; not serving: db, web\n" in result.err


@pytest.mark.parametrize("seconds", few_of([80, 600], always=[80]))
def test_a_recovery_succeeds_if_a_service_crashes_only_until_its_slow_database_is_up(
    disaster, cluster, monkeypatch, seconds
):
    monkeypatch.setitem(LISTENS_AFTER, "slow", seconds)
    # With a longer interval, the agent also checks by exec, which always passes in the simulation.
    check = "--health-cmd true --health-interval 5s --health-start-period 1h"
    create(cluster, check, name="db", image="slow:1")
    create(cluster)
    disaster.strike()
    crash_for(cluster, "serves:1", seconds)
    result = disaster.restore()
    assert (result.status, "non-zero exit" in result.err) == (0, True), result.err
    assert "unhealthy" not in result.err


def test_a_service_whose_update_was_paused_is_back_once_its_tasks_run(
    disaster, cluster, monkeypatch
):
    monkeypatch.setattr(comeback, "_PAUSED_WITHIN", 60)
    start(cluster)
    cluster.add_images("app:2")
    crash_for(cluster, "app:2", 1000)
    update(cluster, "--image app:2")
    cluster.until(
        lambda: cluster.get("/services/web").get("UpdateStatus", {}).get("State") == "paused"
    )
    disaster.strike()
    engine = cluster.machines["n2"].engine
    engine.programs.clear()
    engine.images.clear()
    cluster.world.registry.delays["docker.io"] = 100
    for image in ("serves:1", "app:2"):
        cluster.world.registry.push(image)
    assert "not serving: web\n" in disaster.restore().err
    result = disaster.restore()
    assert (result.status, "swarmlet service rollback web" in result.err) == (0, True)


def test_a_service_that_the_cluster_has_left_stopped_or_cannot_place_is_not_waited_for(
    disaster, cluster
):
    start(cluster, "--mount type=bind,src=/srv/rows,dst=/rows", name="db")
    create(cluster, "--constraint node.hostname==n1")
    disaster.strike()
    result = disaster.restore()
    chore, _ = cluster.get("/swarmlet/recovery")["Chores"]
    assert f"  - {chore['Text']}\n    {chore['Advice']}\n" in result.err
    assert "error: the recovery is not complete; not serving: db, web\n" in result.err
    assert "does not run as asked" not in result.err


def test_a_recovery_fails_if_a_route_is_not_served(disaster, cluster):
    create_site(cluster, "shop.test", replicas=1)
    cluster.world.sites.haproxy["n2"] = ""
    disaster.strike()
    result = disaster.restore()
    assert "https://shop.test is not served: no node serves it" in result.err
    assert "not serving: web\n" in result.err


def test_a_restore_also_lists_the_problems_that_are_not_about_services(make_disaster):
    disaster = make_disaster(spare=2)
    cluster = disaster.cluster
    disaster.strike()
    disaster.restore()
    token = cluster.get("/swarm")["JoinTokens"]["Worker"]
    cluster.ok("join", "--token", token, cluster.machines["n2"].address, on="n3")
    take_down(cluster, "n3")
    [problem] = cluster.until(lambda: cluster.get("/swarmlet/problems"))
    assert f"  - {problem['Title']}: " in disaster.restore().err


def test_a_restore_shows_the_backups_age_for_a_surviving_node_and_offers_one_other_backup(
    make_disaster,
):
    disaster = make_disaster(workers=1)
    cluster = disaster.cluster
    start(cluster, "--mount src=data,dst=/data --constraint node.role==worker")
    cluster.ok("backup", "enable", *FROM_PLACE.split())
    ident = cluster.get("/swarm")["ID"]
    snapshots = cluster.world.volumes.state_restic.store.files["snapshots"]
    *_, own = snapshots.values()
    for digit in "12":
        tags = [tag.replace(ident, digit * len(ident)) for tag in own["tags"]]
        time = f"202{digit}-01-01T00:00:00Z"
        snapshots[digit * 64] = own | {"id": digit * 64, "tags": tags, "time": time}
    cluster.machines["n1"].power_off()
    alone = HostCheckResult("membership", PROBLEM, "no manager answers")
    disaster.logins.installations["n2"].update(cluster_id=ident, checks=(alone,))
    disaster.logins.kill_before("/swarmlet/recovery/begin n2")
    printed = disaster.restore(FROM_PLACE).err
    assert "ago; if n2 still has it" in printed
    assert ("--backup 22222222" in printed, "11111111" in printed) == (True, False)
