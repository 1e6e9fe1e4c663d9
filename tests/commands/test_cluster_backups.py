"""``swarmlet backup``: what it stores, what it tells a user to keep, and when it says "done"."""

import base64
from unittest import mock

import pytest
from msgspec.structs import replace
from swarmlet.cli.app import App
from swarmlet.runtime.clock import SECOND
from swarmlet.state import formats
from swarmlet.state.cluster_backups import progress_of

from tests.commands.outages import take_down
from tests.commands.service.helpers import run, writes
from tests.sim.cluster.archivist import PATH, PLACE, misbehaving
from tests.sim.cluster.keeper import BACKUPS, writer_spec
from tests.sim.cluster.laptop.blocking import wait
from tests.sim.cluster.restic import Fatal
from tests.sim.cluster.store import KINDS
from tests.sim.cluster.users import service_spec

ENABLE = ("backup", "enable", "--env-file", "backup.env", PLACE)
KEYS = "AWS_ACCESS_KEY_ID=a\r\nAWS_SECRET_ACCESS_KEY=b\r\n"


@pytest.fixture(autouse=True)
def env_file(tmp_path):
    (tmp_path / "backup.env").write_text(KEYS)
    return tmp_path / "backup.env"


def add_volume(cluster, name, labels=()):
    cluster.create(writer_spec(f"db-{name}", name, dict(labels)))
    cluster.sleep(1.5)


def last_backup(cluster, volume="data"):
    return cluster.world.view.volumes.get(volume).backups[-1].backup_id[:8]


def settings(cluster):
    return cluster.world.view.cluster_backups


@pytest.fixture
def store(cluster):
    """The store with the first backup of the volume ``data``."""
    add_volume(cluster, "data")
    cluster.ok(*ENABLE)
    return cluster.world.volumes.restic.store


def test_backup_enable_reads_the_env_file_and_its_ca_and_prints_only_the_password_to_stdout(
    cluster, env_file
):
    add_volume(cluster, "data")
    ca = cluster.get("/swarm")["TLSInfo"]["TrustRoot"]
    env_file.write_text(f"{KEYS}RESTIC_CACERT=ca.pem")
    env_file.with_name("ca.pem").write_text(ca)
    result = cluster.ok(
        "backup", "enable", "--env-file", env_file, PLACE, folder=env_file.parents[1]
    )
    assert result.out == f"RESTIC_PASSWORD={settings(cluster).password}\n"
    assert b"AWS_ACCESS_KEY_ID=a\n" in settings(cluster).secret
    assert ca.encode() in settings(cluster).secret
    assert "- the certificate of the S3 server's CA" in result.err
    assert "- the line with RESTIC_PASSWORD that this command writes to stdout" in result.err
    assert f"setup --restore {PLACE}" in result.err
    assert f"volume data: backed up as {last_backup(cluster)}" in result.err


def test_enable_refuses_an_ambiguously_quoted_password_for_a_location_without_backups(
    cli, cluster, env_file
):
    env_file.write_text(f"export RESTIC_PASSWORD=s3$cret # mine\n{KEYS}")
    assert "backup.env: line 1" in cli(*ENABLE).err, "the place has no backups that need it"
    assert settings(cluster) is None
    [request] = cluster.sent(f"POST {PATH}/enable")
    assert b"=s3$cret\n" in base64.b64decode(request.body["Secret"])
    assert b"=s3$cret # mine\n" in base64.b64decode(request.body["EarlierSecret"])


def test_backup_enable_does_not_read_s3_keys_from_the_environment(cli, cluster):
    env = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "for something else"}
    assert "--env-file" in cli("backup", "enable", PLACE, env=env).err
    assert cluster.sent(f"POST {PATH}/enable")[0].body["Secret"] == ""


def test_a_new_schedule_starts_a_backup_only_if_a_volume_has_never_been_backed_up(cluster, store):
    first = last_backup(cluster)
    assert "backed up as" not in cluster.ok(*ENABLE, "--schedule", "@hourly").err
    assert (settings(cluster).schedule, last_backup(cluster)) == ("@hourly", first)
    add_volume(cluster, "other")
    assert "volume other: backed up as" in cluster.ok(*ENABLE, "--schedule", "@daily").err


@pytest.mark.usefixtures("store")
def test_a_new_schedule_or_retention_prints_the_password_only_for_scripts(cluster, monkeypatch):
    password = settings(cluster).password
    assert password in cluster.ok("backup", "enable", "--keep=10", PLACE).out
    monkeypatch.setattr(App, "is_terminal", lambda _, err=False: not err)
    for change in ("--schedule=@hourly", "--keep=14"):
        result = cluster.ok("backup", "enable", change, PLACE)
        assert password not in result.out + result.err
        assert f"to see it: swarmlet backup enable {PLACE}" in result.err
    assert password in cluster.ok("backup", "enable", PLACE).out


def test_status_names_each_new_volume_until_it_has_a_backup(cluster, store):
    add_volume(cluster, "other")
    cluster.ok("service", "update", "--mount-add", "source=added,target=/added", "db-data")
    cluster.until(lambda: len(cluster.world.view.volumes.get("added").names) == 2)
    assert "no-backup" in cluster.run("status").err
    assert "volumes added, other have no backup" in run(cluster, "doctor --only risks").out
    rows = cluster.ok("volume", "ls", "--format", "{{.Name}} {{.BackedUpAt}}").out.splitlines()
    assert {row.split()[0] for row in rows if "never" in row} == {"added", "other"}
    assert "lacks added" in cluster.ok("backup", "ls").out
    assert "; added has no backup yet" in cluster.run("service", "why", "db-data").out
    assert "; added has no backup yet" in cluster.ok("volume", "inspect", "added").out
    cluster.ok("backup", "now")
    assert "no backup yet" not in cluster.run("service", "why", "db-data").out
    assert "no-backup" not in cluster.run("status").err


def test_the_password_is_printed_although_the_first_backup_fails(cli, cluster):
    with misbehaving(cluster.world.volumes.state_restic.store, "refuses", ("Save", "data")):
        result = cli("-q", *ENABLE)
    assert result[:2] == (1, f"RESTIC_PASSWORD={settings(cluster).password}\n")
    assert "Access Denied" in result.err


def test_backup_enable_succeeds_if_an_interrupted_enable_has_completed_meanwhile(cluster):
    def enable_first(_command, request):
        if request.path == f"{PATH}/enable":
            cluster.post(request.path, request.body)

    result = cluster.ok(*ENABLE, on_request=enable_first)
    assert "state and 0 stored images: backed up" in result.err


def test_a_password_that_a_killed_enable_has_not_shown_is_a_problem_until_it_is_shown(cli, cluster):
    def die_before_the_answer(command, request):
        if request.path == f"{PATH}/enable":
            cluster.post(request.path, request.body)
            command.kill()

    add_volume(cluster, "data")
    command = cluster.start(*ENABLE, on_request=die_before_the_answer)
    cluster.until(lambda: progress_of(cluster.world.view).answered)
    assert last_backup(cluster)
    assert command.out == ""
    assert f"swarmlet backup enable {PLACE}" in cli("status").out
    assert settings(cluster).password in cluster.ok("backup", "enable", PLACE).out
    cluster.until(lambda: "No problems" in cli("status").out)


def test_backup_now_completes_on_the_leader_after_the_command_is_killed(cluster, store):
    first, state = last_backup(cluster), progress_of(cluster.world.view)
    assert not state.is_password_unseen

    def die_after_the_request(command, _request):
        if progress_of(cluster.world.view).requested > state.requested:
            command.kill()

    cluster.start("backup", "now", on_request=die_after_the_request)
    cluster.until(lambda: progress_of(cluster.world.view).answered > state.answered)
    assert progress_of(cluster.world.view).backup_id != state.backup_id
    assert last_backup(cluster) != first


def test_backup_now_makes_a_new_backup_and_prints_its_id(cluster, store):
    first = last_backup(cluster)
    result = cluster.ok("backup", "now")
    assert f"volume data: backed up as {last_backup(cluster)}" in result.err
    assert last_backup(cluster) != first
    assert not cluster.sent("POST /swarmlet/volumes/data/backup"), "the leader starts it"


def test_backup_now_fails_if_one_volume_fails_and_names_the_data_that_is_not_backed_up(
    cli, cluster, store
):
    folder = {"Type": "bind", "Source": "/srv", "Target": "/srv"}
    cluster.create(service_spec("web", "serves:1", container={"Mounts": [folder]}))
    with misbehaving(store, "refuses", ("Save", "snapshots")):
        result = cli("backup", "now")
    assert result.status == 1
    for text in ("stored images: backed up", "the store refuses", "/srv of web", "of volume data"):
        assert text in result.err


def test_backup_now_fails_if_its_backup_is_cancelled_although_an_earlier_one_exists(cluster, store):
    cluster.world.volumes.restic.is_silent = True
    command = cluster.start("backup", "now")
    cluster.sleep(2)
    cluster.ok("volume", "cancel", "data")
    assert cluster.finish(command).status == 1
    assert "volume data: its backup was cancelled" in command.err


def test_backup_now_times_out_if_only_an_earlier_backup_exists(cli, cluster):
    cluster.ok(*ENABLE)
    cluster.world.volumes.state_restic.is_silent = True
    assert cli("backup", "now", "--timeout", "5s").status == 9


def test_ls_has_a_line_for_the_state_and_for_each_volume(cli, cluster, store):
    add_volume(cluster, "logs", {"swarmlet.backup.to": "none"})
    lines = [line.split() for line in cli("backup", "ls").out.splitlines()[1:]]
    assert [" ".join(line[:2]) for line in lines] == ["cluster state", "volume data", "volume logs"]
    assert lines[2][2:5] == ["never", "opted", "out"]


def test_backup_disable_asks_for_confirmation(cli, cluster):
    cluster.ok(*ENABLE)
    assert cli("backup", "disable").status == 7
    assert settings(cluster)


def test_check_finds_damaged_backups_and_forgets_them_only_with_consent(cli, cluster, store):
    assert cluster.ok("backup", "check").err.count("no file is missing") == 2
    [damaged] = store.files["snapshots"]
    store.lose("data")
    result = cli("backup", "check")
    [repository] = (each for each in cluster.get(PATH)["Repositories"] if each["Problem"])
    assert result.status == 1
    assert "damaged" in result.err
    assert f"; {repository['Advice']}" in result.err
    refused = run(cluster, "backup check --forget-damaged")
    assert (refused.status, writes(refused)) == (7, [])
    assert damaged in store.files["snapshots"]
    cli("backup", "check", "--forget-damaged", "--yes")
    assert damaged not in store.files["snapshots"]


def test_check_fails_if_no_node_can_check_a_repository(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.machines["n2"].engine.create_volume("data", {})
    wait(cluster.world.keeper.create_password)
    add_volume(cluster, "data", BACKUPS)
    cluster.ok("volume", "backup", "data")
    take_down(cluster, "n2")
    result = cluster.run("backup", "check")
    assert result.status == 1
    assert "not checked, because no " in result.err


@pytest.mark.parametrize(
    "line",
    [
        "volume backups data",
        "volume restore -y data",
        "volume restore -y --as other data",
        "cp --backup latest data:/writes writes",
    ],
)
def test_a_command_that_finds_the_latest_backup_lost_warns_and_status_then_lists_the_loss(
    cluster, store, line
):
    cluster.ok("volume", "backup", "data")
    cluster.ok("service", "rm", "db-data")
    cluster.sleep(15)
    latest = cluster.world.view.volumes.get("data").backups[-1].backup_id
    store.lose("snapshots", latest)
    result = cluster.ok(*line.split())
    assert f"the latest backup, {latest[:8]} of" in result.out + result.err
    cluster.sleep(20)
    assert latest[:8] in cluster.run("status").out


def test_enable_refuses_a_location_that_is_itself_one_of_the_clusters_repositories(cli, cluster):
    cluster.ok(*ENABLE)
    cluster.world.volumes.state_restic.store.lose("config")  # it stands for PLACE/volumes/cluster
    result = cli("backup", "enable", "--env-file", "backup.env", f"{PLACE}/volumes")
    assert f"for the backups that it belongs to, name {PLACE};" in result.err
    assert settings(cluster).place == PLACE


def test_a_backup_location_without_a_bucket_is_refused_before_a_node_gets_the_secret(cli, cluster):
    wait(cluster.world.keeper.create_password)
    add_volume(cluster, "data", BACKUPS)
    result = cli("volume", "backups", "--from", "s3:https://s3.test", "data")
    assert "invalid place for backups: the address names no bucket" in result.err


def lose_backup_of_unused_volume(cluster, store):
    cluster.ok("service", "rm", "db-data")
    cluster.sleep(15)
    return store.lose("snapshots")


def give_up_damaged(cluster):
    assert cluster.run("backup", "check").status == 1
    cluster.sleep(15)
    cluster.ok("backup", "check", "--forget-damaged", "--yes")


def test_a_backup_accepted_as_lost_counts_as_intact_if_it_reappears_and_is_checked_again(
    cli, cluster, store
):
    lost = lose_backup_of_unused_volume(cluster, store)
    give_up_damaged(cluster)
    assert "damaged" in cli("backup", "ls").out
    store.files["snapshots"].update(lost)
    cluster.ok("backup", "check")
    assert "damaged" not in cluster.ok("backup", "ls").out
    store.lose("snapshots")
    assert last_backup(cluster) in cli("backup", "check").err


def test_forget_damaged_spares_a_backup_that_has_returned_since_the_last_check(cli, cluster, store):
    lost = lose_backup_of_unused_volume(cluster, store)
    assert cli("backup", "check").status == 1
    store.files["snapshots"].update(lost)
    cluster.ok("backup", "check", "--forget-damaged", "--yes")
    assert "damaged" not in cluster.ok("backup", "ls").out


@pytest.mark.parametrize("verb", ["check", "now"])
def test_backups_accepted_as_lost_are_tracked_again_once_a_check_or_backup_finds_them(
    cli, cluster, store, verb
):
    idents = (last_backup(cluster), progress_of(cluster.world.view).backup_id[:8])
    stores = (store, cluster.world.volumes.state_restic.store)
    lost = {each: each.lose("snapshots") for each in stores}
    give_up_damaged(cluster)
    for each in stores:
        each.files["snapshots"].update(lost[each])
    cluster.ok("backup", verb)
    for each in stores:
        each.lose("snapshots", *lost[each])
    result = cli("backup", "check")
    assert all(ident in result.err for ident in idents)


def test_a_backup_accepted_as_lost_is_not_reported_again_after_the_location_is_copied(
    cluster, store
):
    lose_backup_of_unused_volume(cluster, store)
    cluster.world.volumes.state_restic.store.lose("snapshots")
    give_up_damaged(cluster)
    cluster.ok("backup", "enable", "--env-file", "backup.env", f"{PLACE}-copy")  # the same stores
    assert f"{PLACE}-copy/volumes: no file is missing" in cluster.ok("backup", "check").err


def test_backup_now_fails_if_a_volume_without_a_service_has_lost_its_backup(cli, cluster, store):
    lose_backup_of_unused_volume(cluster, store)
    result = cli("backup", "now")
    assert result.status == 1
    assert "make a new one: swarmlet volume backup data" in result.err
    cluster.ok("volume", "backup", "data")
    cluster.ok("backup", "now")


def test_a_backup_of_several_volumes_is_reported_with_all_their_names(cluster):
    mounts = [{"Type": "volume", "Source": name, "Target": f"/{name}"} for name in ("data", "logs")]
    cluster.create(service_spec("db", "serves:1", container={"Mounts": mounts}))
    assert "volume data + logs: backed up as" in cluster.ok(*ENABLE).err


def refusing_passwords(cluster):
    refusal = Fatal("wrong password or no key found")
    return mock.patch.object(cluster.world.volumes.restic, "_run", side_effect=refusal)


def test_reading_a_repository_that_has_lost_its_key_advises_backup_enable(cli, cluster, store):
    by_id = f"cp --backup {last_backup(cluster)} data:/writes writes"
    with refusing_passwords(cluster):
        for line in ("volume backups data", "volume restore -y data", by_id):
            assert f"run swarmlet backup enable {PLACE}" in cli(*line.split()).err


def test_a_wrong_password_for_a_services_own_repository_is_blamed_on_its_secret(cli, cluster):
    wait(cluster.world.keeper.create_password)
    add_volume(cluster, "data", BACKUPS)
    cluster.ok("volume", "backup", "data")
    with refusing_passwords(cluster):
        assert "was created into the secret" in cli("volume", "backups", "data").err


@pytest.mark.parametrize("place", [PLACE, f"{PLACE}-found"])
def test_backups_continue_in_the_original_repository_when_it_is_put_back(cluster, store, place):
    first = last_backup(cluster)
    store.files.update(begin_anew(cluster, store))
    result = cluster.ok("backup", "enable", "--env-file", "backup.env", place)
    assert "another volume" not in result.err
    [record] = cluster.world.view.volumes.get("data").backups[-1:]
    assert (record.since, record.kept[0]) == (0, first)
    cluster.ok("backup", "check")


def test_backups_in_a_repository_with_an_unknown_id_are_attributed_to_another_volume(
    cluster, store
):
    store.files["config"][""] = {"id": "f" * 64}
    assert "1 earlier backups of another volume" in cluster.ok(*ENABLE).err


def test_backup_now_only_warns_of_a_backup_accepted_as_lost_and_of_an_inconclusive_check(
    cluster, store
):
    lose_backup_of_unused_volume(cluster, store)
    give_up_damaged(cluster)
    with refusing_passwords(cluster):
        result = cluster.ok("backup", "now")
    assert "volume data: its latest backup is damaged" in result.err
    assert "cannot be checked" in result.err


def begin_anew(cluster, store, place=PLACE):
    """Lose the repository, let the backups begin anew in a place, and return the lost files."""
    lost = {kind: store.lose(kind) for kind in KINDS}
    cluster.world.volumes.restic.may_be_made = True
    cluster.ok(*ENABLE[:-1], place)
    return lost


@pytest.mark.parametrize("places", [[PLACE], [PLACE, f"{PLACE}-moved"]], ids=["stays", "moves"])
def test_a_backup_lost_by_restoring_an_older_repository_is_a_problem_until_the_next_backup(
    cluster, store, places
):
    lost = begin_anew(cluster, store)
    cluster.ok("service", "rm", "db-data")
    cluster.sleep(15)
    store.files.update(lost)
    for place in places:
        remedy = f"volume backup --to {place}/volumes data"
        assert remedy in cluster.run(*ENABLE[:-1], place).err
    assert cluster.run("backup", "now").status == 1
    assert "its latest backup cannot be restored" in cluster.run("status").out
    checked = cluster.run("backup", "check")
    assert checked.status == 1
    assert "volume data: its latest backup cannot be restored" in checked.err
    for words in (("backups",), ("restore", "--as", "back")):
        result = cluster.ok("volume", *words, "data")
        assert "is no longer in the repository" in result.out + result.err
    cluster.ok("volume", "backup", "data")
    assert "cannot be restored" not in cluster.run("status").out
    assert remedy not in cluster.ok("backup", "ls").err
    cluster.ok("backup", "check")


@pytest.mark.parametrize("place", [PLACE, f"{PLACE}-found"])
def test_reading_an_older_repository_says_which_repository_has_the_latest_backup(
    make_cluster, place
):
    cluster = make_cluster(workers=1)
    cluster.machines["n2"].engine.create_volume("data", {})
    add_volume(cluster, "data")
    cluster.ok(*ENABLE)
    store = cluster.world.volumes.restic.store
    lost = begin_anew(cluster, store, f"{PLACE}-new")
    latest = last_backup(cluster)
    take_down(cluster, "n2")
    store.files.update(lost)
    cluster.run(*ENABLE[:-1], place)
    for line in (
        "volume backups data",
        "cp --backup latest data:/writes writes",
        "volume restore -y --node n1 data",
    ):
        result = cluster.ok(*line.split())
        assert f"the latest backup, {latest} of" in result.out + result.err
        assert f"is in {PLACE}-new/volumes" in result.out + result.err


def test_check_names_a_volume_whose_latest_backup_is_in_a_former_repository(cluster, store):
    opt_out(cluster)
    begin_anew(cluster, store, f"{PLACE}-new")
    assert "volume data: not checked, because" in cluster.ok("backup", "check").err


def opt_out(cluster):
    cluster.ok("service", "update", "--label-add", "swarmlet.backup.to=none", "db-data")


def test_lost_backups_of_a_volume_that_opted_out_are_a_problem_until_forget_damaged(
    cli, cluster, store
):
    opt_out(cluster)
    store.lose("snapshots")
    assert last_backup(cluster) in cli("backup", "check").err
    assert "its latest backup cannot be restored" in cli("status").out
    cluster.ok("backup", "check", "--forget-damaged", "--yes")
    assert "No problems" in cli("status").out
    assert "volume data never opted out" in " ".join(cli("backup", "ls").out.split())
    assert cluster.world.view.volumes.get("data").backed_up_at == 0


def back_up_on_a_worker_of_0_5(cluster, labels=()):
    """Make a backup on n2, and then let the leader take that node for one of 0.5."""
    worker = cluster.machines["n2"]
    worker.engine.create_volume("data", {})
    add_volume(cluster, "data", labels)
    cluster.ok("volume", "backup", "data")
    session = cluster.world.leader().manager.leader.dispatcher.sessions[worker.node_id]
    session.hello = replace(session.hello, reads=formats.V0_5)


def test_a_check_finds_the_lost_backup_of_a_volume_on_an_older_worker(make_cluster):
    cluster = make_cluster(workers=1)
    cluster.ok(*ENABLE)
    back_up_on_a_worker_of_0_5(cluster)
    cluster.ok("backup", "check")
    lost = last_backup(cluster)
    cluster.world.volumes.restic.store.lose("snapshots")
    assert lost in cluster.run("backup", "check").err


def test_check_advises_an_upgrade_if_only_an_older_worker_uses_a_services_own_repository(
    make_cluster,
):
    cluster = make_cluster(workers=1)
    wait(cluster.world.keeper.create_password)
    back_up_on_a_worker_of_0_5(cluster, BACKUPS)
    result = cluster.run("backup", "check")
    assert result.status == 1
    assert "node n2 runs an older release" in result.err


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("backup check", "cannot be restored"),
        ("volume restore -y data", "is no longer in the repository"),
        ("volume backup data", "the store has lost"),
    ],
)
def test_a_copy_of_the_repository_with_only_expired_backups_is_not_taken_for_the_present_one(
    cluster, store, line, words
):
    copy = {kind: dict(store.files[kind]) for kind in KINDS}
    cluster.ok(*ENABLE, "--keep", "1")
    cluster.ok("volume", "backup", "data")
    assert copy["snapshots"].keys().isdisjoint(store.files["snapshots"])
    store.files.update(copy)
    result = cluster.run(*line.split())
    assert words in result.out + result.err


def test_a_backup_whose_reply_was_lost_is_not_taken_for_an_old_one_after_a_wrong_clock(
    cluster, store
):
    cluster.ok(*ENABLE, "--keep", "1")
    cluster.machines["n1"].clock_error = 3600 * SECOND
    cluster.ok("volume", "backup", "data")
    cluster.machines["n1"].clock_error = 0
    [known] = store.files["snapshots"]
    cluster.post("/swarmlet/volumes/data/backup", {})
    wait(lambda: cluster.world.until(lambda: known not in store.files["snapshots"], every=0.005))
    cluster.post("/swarmlet/volumes/data/cancel", {})
    cluster.sleep(5)
    assert last_backup(cluster) == known[:8]
    for line in ("volume backups data", "volume restore -y data"):
        result = cluster.ok(*line.split())
        assert "the latest backup" not in result.out + result.err


def test_backups_continue_in_a_location_to_which_they_were_moved_while_disabled(cluster):
    add_volume(cluster, "data")
    add_volume(cluster, "logs")
    cluster.ok(*ENABLE)
    opt_out(cluster)
    cluster.ok("backup", "disable", "--yes")
    assert "another volume" not in cluster.ok(*ENABLE[:-1], f"{PLACE}-moved").err
    assert "not checked" not in cluster.ok("backup", "check").err
    assert last_backup(cluster) in cluster.ok("volume", "backups", "data").out


def find_altered_data(cluster, store):
    for pack in store.files["data"]:
        store.alter(pack)
    assert "altered data" in cluster.run("volume", "restore", "--as", "back", "data").err
    cluster.sleep(15)


@pytest.mark.parametrize("disables", [False, True])
def test_corrupted_data_stays_a_problem_in_a_copied_backup_location_until_it_is_repaired(
    cluster, store, disables
):
    opt_out(cluster)
    find_altered_data(cluster, store)
    if disables:
        cluster.ok("backup", "disable", "--yes")
    cluster.run(*ENABLE[:-1], f"{PLACE}-copy")  # the same stores
    assert "its latest backup cannot be restored" in cluster.run("status").out
    assert "altered data" in cluster.run("backup", "check").err
    store.altered.clear()
    cluster.ok("backup", "check")


def test_corrupted_data_stays_a_problem_in_a_copy_of_a_services_own_repository(cluster):
    wait(cluster.world.keeper.create_password)
    add_volume(cluster, "data", BACKUPS)
    cluster.ok("volume", "backup", "data")
    find_altered_data(cluster, cluster.world.volumes.restic.store)
    cluster.ok("service", "update", "--label-add", "swarmlet.backup.to=/mnt/copy", "db-data")
    result = cluster.run("volume", "backup", "data")
    assert "altered data" in result.out + result.err
    cluster.sleep(15)
    assert "backups in /mnt/copy are damaged" in cluster.run("status").out


def test_the_first_backup_into_an_intact_copy_of_a_damaged_repository_succeeds(cluster):
    wait(cluster.world.keeper.create_password)
    add_volume(cluster, "data", BACKUPS)
    cluster.ok("volume", "backup", "data")
    store = cluster.world.volumes.restic.store
    find_altered_data(cluster, store)
    cluster.ok("service", "update", "--label-add", "swarmlet.backup.to=/mnt/copy", "db-data")
    store.altered.clear()
    cluster.ok("volume", "backup", "data")
    cluster.sleep(15)
    assert "are damaged" not in cluster.run("status").out
