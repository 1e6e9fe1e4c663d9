"""Where a PostgreSQL has its data, what keeps it from being protected, and swarmlet's settings."""

import pytest
from msgspec.structs import replace
from swarmlet.model.specs import ContainerSpec
from swarmlet.model.volumes import databases, labels, postgres_settings

from tests.fakes.volumes import with_volumes

HOME = "/var/lib/postgresql"


@pytest.mark.parametrize(
    ("folder", "mounts", "path"),
    [
        (f"{HOME}/data", {f"{HOME}/data": "data"}, "data"),
        (f"{HOME}/18/docker", {HOME: "data"}, "data/18/docker"),
        (
            f"{HOME}/data/pgdata/",
            {f"{HOME}/data": "data/sub", "/dumps": "dumps"},
            "data/sub/pgdata",
        ),
        (f"{HOME}/data", {HOME: "home", f"{HOME}/data": "data"}, "data"),
    ],
)
def test_the_data_folder_is_found_in_the_nearest_volume(folder, mounts, path):
    assert databases.find_data(folder, mounts, mounts) == databases.DatabaseFinding(path)


@pytest.mark.parametrize(
    ("folder", "error"),
    [("", "does not set PGDATA"), (f"{HOME}/data", "no named"), (f"{HOME}-x", "no named")],
    ids=["no variable", "the image's own volume hides it", "beside the volume"],
)
def test_a_data_folder_outside_of_the_volumes_is_an_error(folder, error):
    finding = databases.find_data(folder, {HOME: "data"}, [HOME, f"{HOME}/data"])
    assert not finding.path
    assert error in finding.error


def spec_with(replicas=1, copies="2", **container):
    spec = with_volumes(
        "db", "data", replicas=replicas, volumes_database="postgres", volumes_copies=copies
    ).spec
    own = replace(spec.task_template.container, **container)
    return replace(spec, task_template=replace(spec.task_template, container_spec=own))


@pytest.mark.parametrize(
    ("container", "reason"),
    [
        ({"env": ("POSTGRES_INITDB_WALDIR=/wal",)}, "POSTGRES_INITDB_WALDIR"),
        ({"env": ("PGDATA=/elsewhere",)}, "/elsewhere is in no named"),
        ({"args": ("postgres", "-c", "wal_level=minimal")}, "wal_level is minimal"),
        ({"args": ("postgres", "-c", "wal_keep_size=64MB")}, "wal_keep_size to 64MB"),
        ({"args": ("postgres", "-c", "wal_keep_size=512kB")}, "wal_keep_size to 512kB"),
        ({"args": ("--synchronous-commit=OFF",)}, "synchronous_commit is OFF"),
        ({"command": ("sh", "-c", "postgres -csynchronous_commit=remote_apply")}, "for ever"),
        ({"args": ("-c", "synchronous_standby_names=")}, "cannot change"),
    ],
)
def test_a_database_setting_that_prevents_protection_gets_a_warning(container, reason):
    ((label, warning),) = labels.GROUP.warnings(spec_with(**container))
    assert label == labels.DATABASE.name
    assert reason in warning


def test_ordinary_postgres_settings_get_no_warning():
    tuned = spec_with(env=("PGDATA=/0/pgdata",), args=("-c", "wal_level=logical", "it's"))
    assert not list(labels.GROUP.warnings(tuned))
    assert not list(
        labels.GROUP.warnings(spec_with(copies="1", args=("--synchronous_commit=off",)))
    )


def test_the_database_label_is_refused_for_several_replicas_on_one_volume():
    assert [label for label, _ in labels.GROUP.problems(spec_with(2))] == [labels.DATABASE.name]


@pytest.mark.parametrize(
    ("image", "is_postgres"),
    [
        ("postgres:17-alpine@sha256:ab", True),
        ("example.com:5000/postgis/postgis", True),
        ("postgres/exporter:1", False),
        ("postgrest:1", False),
    ],
)
def test_postgres_is_known_by_the_name_of_its_image(image, is_postgres):
    assert databases.looks_like_postgres(ContainerSpec(image=image)) == is_postgres


@pytest.mark.parametrize("own", ["", "# header\nwal_keep_size = '64MB'\n", "a = 'swarmlet_1'\n"])
def test_adding_and_removing_swarmlets_settings_leaves_the_users_own_lines_unchanged(own):
    text = postgres_settings.with_settings(own, [12, 7], keeps_log=True)
    assert text.endswith("synchronous_standby_names = 'FIRST 2 (swarmlet_7, swarmlet_12)'\n")
    assert postgres_settings.required_terms(text) == {7, 12}
    fewer = postgres_settings.with_settings(text, [7], keeps_log=True)
    assert postgres_settings.required_terms(fewer) == {7}
    assert postgres_settings.ordinary(fewer) == own


def test_a_users_own_synchronous_standbys_are_kept_and_rule_out_synchronous_copies():
    text = "synchronous_standby_names = 'FIRST 1 (replica)'\n"
    assert postgres_settings.ordinary(text) == text
    assert postgres_settings.obstacle_to_waiting({"synchronous_standby_names": "replica"})
    own = postgres_settings.standby_names([3])
    assert not postgres_settings.obstacle_to_waiting({"synchronous_standby_names": own})
    shared = "ANY 1 (swarmlet_3, replica)"  # the other one could confirm a commit
    assert postgres_settings.obstacle_to_waiting({"synchronous_standby_names": shared})


def test_swarmlets_line_does_not_count_once_it_was_made_a_comment():
    text = postgres_settings.with_settings("", [3], keeps_log=False)
    assert postgres_settings.written_terms(text) == {3}
    assert not postgres_settings.written_terms(f"#{text}")


@pytest.mark.parametrize(
    ("names", "count"), [("", 0), ("a, b", 1), ("*", 1), ("2 (a, b)", 2), ("any 3(a, b, c)", 3)]
)
def test_the_number_of_standbys_that_a_commit_needs_is_read_in_each_form(names, count):
    assert postgres_settings.standby_count(names) == count
