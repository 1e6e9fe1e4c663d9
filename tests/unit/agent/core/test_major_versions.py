"""What the trial of a database's new image proves, and what the new task gets in it."""

import pytest
from swarmlet.agent.core import major_versions
from swarmlet.agent.core.major_versions import SamplePlace, TrialEnd, VersionRefusal
from swarmlet.model.specs import ContainerSpec, Mount, VolumeOptions

INCOMPATIBLE = """\
PostgreSQL Database directory appears to contain a database; Skipping initialization
2027-01-04 18:53:11.109 UTC [1] FATAL:  database files are incompatible with server
2027-01-04 18:53:11.109 UTC [1] DETAIL:  The data directory was initialized by version 15.
"""
PLAIN = {"18"}
UPGRADING = {"15", "18"}


def volume(source="data", target="/db", subpath="", **fields):
    options = VolumeOptions(subpath=subpath)
    return Mount(type="volume", source=source, target=target, volume_options=options, **fields)


@pytest.mark.parametrize(
    ("servers", "end"),
    [
        (PLAIN, TrialEnd(exit_code=1, output=INCOMPATIBLE)),
        (UPGRADING, TrialEnd(exit_code=1, output=INCOMPATIBLE)),
        (PLAIN, TrialEnd(output=INCOMPATIBLE)),  # a supervisor starts it again and again
        (PLAIN, TrialEnd(exit_code=1, output="could not access the configuration file")),
        (PLAIN, TrialEnd(serves_other_data=True)),
    ],
)
def test_an_image_that_does_not_open_the_sample_is_refused(servers, end):
    assert major_versions.cannot_open("15", servers, end)


@pytest.mark.parametrize(
    ("servers", "end"),
    [
        (UPGRADING, TrialEnd(has_used_sample=True, output=INCOMPATIBLE)),  # it tries a start first
        (PLAIN, TrialEnd(has_used_sample=True, exit_code=1)),  # the old server is in a bind mount
        (UPGRADING, TrialEnd(exit_code=1, output="cannot write /backups")),
        (UPGRADING, TrialEnd(serves_other_data=True)),  # it creates the new database first
        (PLAIN, TrialEnd(exit_code=0)),
        (PLAIN, TrialEnd()),  # it sleeps, for work by hand
    ],
)
def test_an_upgrade_or_a_trial_that_proves_nothing_is_not_refused(servers, end):
    assert not major_versions.cannot_open("15", servers, end)


def test_only_major_versions_are_told_apart():
    lines = ("9.6.24", "15.8 (Debian 15.8-0+deb12u1)", "15.14", "19beta1")
    output = "".join(f"postgres (PostgreSQL) {line}\n" for line in lines) + "sh: 12: not found"
    assert major_versions.versions_in(output) == {"9.6", "15", "19"}


@pytest.mark.parametrize(
    ("mount", "place"),
    [
        (volume(), SamplePlace("/db", "18/docker")),
        (volume(subpath="18/docker"), SamplePlace("/db", ".")),
        (volume(subpath="1"), None),
        (volume("dat"), None),
        (volume(read_only=True), None),
    ],
)
def test_the_sample_lies_where_the_new_task_would_find_the_data(mount, place):
    assert major_versions.place_of_sample(ContainerSpec(mounts=(mount,)), "data/18/docker") == place


def test_a_trial_can_change_no_real_data():
    script = Mount(type="bind", source="/srv/upgrade.sh", target="/upgrade.sh", read_only=True)
    memory = Mount(type="tmpfs", target="/tmp")
    mounts = (volume(), volume("sockets", "/run", read_only=True), script, memory)
    mounts += (Mount(type="bind", source="/srv/dumps", target="/dumps"),)
    mounts += (Mount(type="bind", source="/run//docker.sock", target="/s", read_only=True),)
    tried = major_versions.with_sample(ContainerSpec(mounts=mounts), SamplePlace("/db", "."), "own")
    assert tried.mounts == (Mount(type="volume", source="own", target="/db"), script, memory)


def test_a_refusal_has_the_servers_own_words_and_the_way_out_but_no_secret():
    end = TrialEnd(exit_code=1, output=f"{INCOMPATIBLE}with the password sesame")
    message = VersionRefusal("app_db", "app_data", "15", frozenset({"9.6", "18"}), end).message(
        ["sesame"]
    )
    assert "has PostgreSQL 18, and does not open the data of version 15 in app_data" in message
    assert "swarmlet stop app_db" in message
    assert message.endswith(
        "it has failed: FATAL: database files are incompatible with server "
        "DETAIL: The data directory was initialized by version 15. with the password ***"
    )
