"""Which tasks count as a second PostgreSQL server on a data folder."""

import shlex
from contextlib import nullcontext
from unittest import mock

import pytest
import trio
from msgspec.structs import replace
from swarmlet.agent.core.postgres_commands import served_folder
from swarmlet.agent.volumes.postgres_servers import (
    InspectedTask,
    require_no_plain_server,
    require_only_server,
    require_only_server_for_one_off,
)
from swarmlet.engine.core.convert import TASK_LABEL, parse_container
from swarmlet.errors import VolumeInUse
from swarmlet.model.hooks import POST_START
from swarmlet.model.specs import ContainerSpec, Mount, TaskSpec, VolumeOptions

from tests.rig import task

DATA = "/var/lib/postgresql/data"
VOLUME = Mount(type="volume", source="data", target=DATA)


def postgres(command="postgres", *, mount=VOLUME, pgdata=DATA, name="new", **spec):
    """A task of an image that is built on the official one."""
    words = shlex.split(command)
    config = {"Entrypoint": ["docker-entrypoint.sh"], "Cmd": words, "Env": [f"PGDATA={pgdata}"]}
    details = {"Id": name, "Config": config, "Mounts": [{"Destination": DATA}]}
    container = ContainerSpec(**{"image": "shop-db", "mounts": (mount,)} | spec)
    own = TaskSpec(container_spec=container)
    assignment = replace(task(), service_id=name, service_name=name, slot=1, spec=own)
    return InspectedTask(assignment, parse_container(details))


def reason_to_wait(starting, running=None, **volume_options):
    engine = mock.AsyncMock()
    engine.volume.side_effect = lambda name: {
        "Mountpoint": f"/volumes/{name}/_data",
        "Options": volume_options.get(name),
    }
    try:
        trio.run(require_only_server, engine, starting, [running or postgres(name="old")])
    except VolumeInUse as exc:
        return exc.message
    return ""


@pytest.mark.parametrize(
    "command",
    [
        "postgres",
        "postgres -c max_connections=200",
        "-c max_connections=200",
        f"/usr/lib/postgresql/17/bin/postgres -D {DATA}/",
        "gosu postgres postgres",
        "tini -- nice -n 5 env TZ=UTC postgres",
        "su postgres -c 'postgres -i'",
        "sh -c 'TZ=UTC postgres'",
        "postgres -D /etc/postgresql -c jit=off",
        "postgres -c 'archive_command=install -D %p /archive/%f'",
        r"""sh -c 'su -s /bin/sh postgres -c "postgres -D \"$PGDATA\""'""",
        "sudo -u postgres postgres",
        "runuser postgres -c postgres",
        "postgres -D /pgconf",
        "sh -c 'set -- postgres -i; exec docker-entrypoint.sh $@'",
        "sh -c 'case $ROLE in primary) postgres>/log;; esac'",
        "sh -c 'main() { eval postgres -D ${PGDATA:-/data}; }; main'",
        "runuser -u postgres -- postgres",
        "sh -c 'KEY=$(cat $(ls /key) | head -1) ID=`id -u` exec docker-entrypoint.sh postgres'",
        """sh -c 'KEY="$(cat "$FILE")" postgres'""",
        """sh -c 'echo ready; exec docker-entrypoint.sh "$@"' -- postgres -c jit=off""",
        """sh -c 'exec "$0" "$@"' postgres -i""",
        """sh -c "umask 077 # don't share it\npostgres -c 'jit=off'" """,
        """sh -c "cat <<-'END' >/a.sql\n-- the app's role\n\tEND\npostgres -c 'jit=off'" """,
        "sh -c 'if [ -f $PGDATA/PG_VERSION ]; then exec postgres; fi'",
        "sh -c 'exec postgres \"$@\"' -- -c jit=off",
        "bash -o pipefail -ec '(postgres 2>&1 | cat) & wait'",
        "bash docker-entrypoint.sh postgres -c jit=off",
        "bash /usr/local/bin/docker-entrypoint.sh postgres",
        "sh -c 'chown postgres /key&&exec docker-entrypoint.sh postgres -c ssl=on'",
        'bash -e -c "# the server\'s key\ncp /a /b # first\npostgres -D $PGDATA"',
    ],
)
def test_a_second_server_waits_however_its_command_is_written(command):
    assert "a task of old, which runs PostgreSQL on data;" in reason_to_wait(postgres(command))


@pytest.mark.parametrize(
    "command",
    [
        "sleep infinity",
        "sh -c 'case $DB in template0|postgres|template*) continue;; esac'",
        "sh -c 'postgres -D $PGDATA -C port'",
        "sh -c 'test -d $PGDATA/base || { initdb; postgres --single </setup.sql; }'",
        "runuser -u postgres -- pg_dump postgres",
        "sh -c 'xargs -n1 pg_dump <<END\npostgres\nEND'",
        """sh -c 'pg_dump "$@" # dump; postgres runs elsewhere' -- postgres""",
        "su postgres -c 'pg_dump postgres'",
        "bash -c 'DBS=(shop postgres mail); pg_dump -U $(whoami) postgres'",
        "sh -c 'case $DB in\npostgres) pg_dump;; esac'",
        "/backup.sh postgres",
        "su-exec postgres pgbackrest server",
        "sh -c 'postgres --version; pg_dump -U \\\n postgres'",
        "sh -c 'echo \"done; postgres is saved\"'",
        "sh -c 'echo \"open'",
        "",
    ],
)
def test_a_tool_from_the_servers_image_and_the_server_do_not_wait_for_each_other(command):
    assert not reason_to_wait(postgres(command))
    assert not reason_to_wait(postgres(), postgres(command, name="old"))


def test_the_own_command_of_a_known_image_counts_as_the_server():
    assert reason_to_wait(postgres("/start", image="postgis/postgis:17"))
    assert not reason_to_wait(postgres("/dump", image="postgis/postgis:17", args=("/dump",)))


def test_a_single_run_of_pgautoupgrade_does_not_wait_for_the_server():
    assert not reason_to_wait(postgres(env=("PGAUTO_ONESHOT=yes",)))


@pytest.mark.parametrize(
    "other",
    [
        postgres(pgdata=f"{DATA}/17"),
        postgres("sh -c 'export PGDATA=$PGDATA/17; exec docker-entrypoint.sh postgres'"),
        postgres("sh -c 'postgres -D ${PGDATA}/17'"),
        postgres(f"postgres -D {DATA}/17"),
        postgres(f"postgres -c data_directory={DATA}/17"),
        postgres(mount=replace(VOLUME, source="other")),
        postgres(mount=replace(VOLUME, volume_options=VolumeOptions(subpath="17"))),
    ],
)
def test_a_server_with_another_data_folder_starts(other):
    assert not reason_to_wait(other)


def test_a_server_waits_if_it_has_the_same_folder_at_another_path():
    assert reason_to_wait(postgres(mount=replace(VOLUME, target="/pg/"), pgdata="/pg"))


def test_a_server_waits_for_one_in_the_same_folder_of_the_host():
    inner = Mount(type="bind", source="/srv/db/", target=DATA)
    outer = Mount(type="bind", source="/srv", target="/host")
    running = postgres(mount=outer, pgdata="/host/db", name="old")
    assert "on /srv/db;" in reason_to_wait(postgres(mount=inner), running)


def test_servers_start_if_their_images_anonymous_volume_hides_the_shared_one():
    above = replace(VOLUME, target="/var/lib/postgresql")
    assert not reason_to_wait(postgres(mount=above), postgres(mount=above, name="old"))


@pytest.mark.parametrize(("slot", "remedy"), [(1, "stop-first"), (2, "run one replica")])
def test_a_second_server_of_one_service_is_told_which_setting_to_change(slot, remedy):
    own, container = postgres(name="old")
    assert remedy in reason_to_wait(InspectedTask(replace(own, slot=slot), container))


@pytest.mark.parametrize(
    ("name", "waits"), [("$PART", True), ("$HOSTNAME", False), ("$(hostname)", False)]
)
def test_a_folder_that_a_script_names_counts_only_if_it_is_known_before_the_start(name, waits):
    server = postgres(f"sh -c 'export PGDATA=$PGDATA/{name}; postgres'", env=("PART=a",))
    assert bool(reason_to_wait(server, server)) == waits


def test_a_server_waits_if_a_link_leads_it_to_the_folder_behind_a_volume(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "db")
    linked = postgres(mount=Mount(type="bind", source=f"{tmp_path}/link", target=DATA))
    assert reason_to_wait(linked, data={"o": "bind", "device": f"{tmp_path}/db"})


def test_a_server_waits_if_it_binds_the_engines_folder_of_a_volume():
    bind = Mount(type="bind", source="/volumes/data/_data", target=DATA)
    assert reason_to_wait(postgres(mount=bind))


@pytest.mark.parametrize(
    ("device", "flags", "other_flags", "waits"),
    [
        ("/srv/db", "bind", "rw,bind", True),
        (":/db", "addr=nas", "rw,addr=nas", True),
        (":/db", "addr=nas", "addr=other", False),
        ("/dev/sdz", "subvol=a", "subvol=b", False),
        ("tmpfs", "", "", False),
    ],
)
def test_two_volumes_count_as_one_if_they_have_the_same_storage(device, flags, other_flags, waits):
    server = postgres(mount=replace(VOLUME, source="other"))
    data = {"device": device, "o": flags}
    assert bool(reason_to_wait(server, data=data, other=data | {"o": other_flags})) == waits


@pytest.mark.parametrize("script", ['sh -c "$0" "$0"', "A=a;" + "A=$A$A;" * 25 + "postgres -D $A"])
def test_a_script_that_grows_without_end_is_read_only_up_to_a_limit(script):
    assert len(served_folder(["sh", "-c", script, script], {})) < 1000


def test_servers_that_share_only_the_folder_of_their_settings_both_start(tmp_path):
    (tmp_path / "postgresql.conf").touch()
    settings = Mount(type="bind", source=str(tmp_path), target="/etc/postgresql")
    first, second = (
        postgres("postgres -D /etc/postgresql", mounts=(settings, replace(VOLUME, source=name)))
        for name in "ab"
    )
    assert not reason_to_wait(first, second)
    assert "on a;" in reason_to_wait(first, first)


@pytest.mark.parametrize("files", [(), ("postgresql.conf", "PG_VERSION")], ids=["new", "in-use"])
def test_a_data_folder_is_told_by_its_files_and_not_by_its_name(tmp_path, files):
    for name in files:
        (tmp_path / name).touch()
    data = Mount(type="bind", source=str(tmp_path), target="/config")
    server = postgres("postgres -D /config", mount=data)
    assert f"on {tmp_path};" in reason_to_wait(server, server)


@pytest.mark.parametrize("way", ["link", "mount"])
def test_a_second_server_waits_if_only_its_container_can_read_its_settings(tmp_path, way):
    settings = Mount(type="bind", source=str(tmp_path), target="/settings")
    own, container = postgres("postgres -D /settings/", mounts=(settings, VOLUME))
    if way == "link":
        (tmp_path / "postgresql.conf").symlink_to(tmp_path / "missing")
    else:
        container = replace(container, mount_paths=frozenset({"/settings/postgresql.conf"}))
    assert reason_to_wait(InspectedTask(own, container))


def test_a_task_whose_hook_would_start_a_second_server_waits():
    hook = {POST_START.name: '[{"command": ["sh", "-c", "postgres &"]}]'}
    assert reason_to_wait(postgres("sleep infinity", labels=hook))


def engine_with(**commands):
    """An engine that runs a container for each command. They all mount the volume."""
    mounts = [{"Name": "data", "Destination": DATA, "RW": True}]
    engine = mock.AsyncMock()
    engine.volume.side_effect = lambda name: {"Mountpoint": f"/volumes/{name}/_data"}
    engine.inspect.side_effect = lambda name: {
        "Id": name,
        "Config": {"Cmd": commands[name].split(), "Env": [f"PGDATA={DATA}"]},
        "Mounts": mounts,
    }
    engine.containers.return_value = [
        {"Id": name, "Names": [f"/{name}"], "State": "running", "Labels": {}} for name in commands
    ]
    return engine


@pytest.mark.parametrize(("command", "waits"), [("postgres -i", True), ("pg_dumpall", False)])
async def test_a_server_waits_for_one_in_a_container_that_is_no_task(command, waits):
    with pytest.raises(VolumeInUse, match="container plain") if waits else nullcontext():
        await require_no_plain_server(engine_with(plain=command), postgres())


@pytest.mark.parametrize(
    ("command", "state", "is_refused"),
    [
        ("postgres -p 5433", "running", True),
        ("postgres --single", "running", True),
        ("postgres --single", "exited", False),
        ("postgres --version", "running", False),
        ("psql", "running", False),
    ],
)
async def test_a_one_off_does_not_open_the_files_of_a_running_server(command, state, is_refused):
    engine = engine_with(db="postgres", once=command)
    engine.containers.return_value[0] |= {"State": state, "Labels": {TASK_LABEL: "t"}}
    with pytest.raises(VolumeInUse, match="container db") if is_refused else nullcontext():
        await require_only_server_for_one_off(engine, postgres().task.spec.container, "once")
