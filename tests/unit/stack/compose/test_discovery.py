"""Finding a project's files, variables, profiles and name, as Docker Compose does."""

from collections.abc import Mapping, Sequence

import pytest
from swarmlet.stack.compose.discovery import (
    FoundProject,
    ProjectOptions,
    Surroundings,
    find_project,
)

NO_OPTIONS = ProjectOptions()


def find(
    disk: Mapping[str, str],
    options: ProjectOptions = NO_OPTIONS,
    cwd: str = "/srv/shop",
    **environ: str,
) -> FoundProject:
    """``disk`` has the words ``KEY=VALUE`` of each env file, and the name in each Compose file."""

    def read_variables(files: Sequence[str], outer: Mapping[str, str]) -> dict[str, str]:
        return dict(word.split("=") for file in files for word in disk[file].split()) | dict(outer)

    def read_name(files: Sequence[str], _variables: Mapping[str, str]) -> str:
        return next(filter(None, map(disk.get, reversed(files))), "")

    around = Surroundings(cwd, environ, disk.__contains__, read_variables, read_name)
    return find_project(options, around)


def in_shop(*names: str) -> dict[str, str]:
    return {f"/srv/shop/{name}": "" for name in names}


def test_the_nearest_folder_with_a_compose_file_decides_the_files_and_the_project_name():
    disk = in_shop("docker-compose.yaml", "compose.override.yml") | {"/srv/compose.yaml": ""}
    found = find(disk, cwd="/srv/shop/src/app")
    assert found.files == ("/srv/shop/docker-compose.yaml", "/srv/shop/compose.override.yml")
    assert (found.name, found.folder) == ("shop", "/srv/shop")


def test_compose_yml_is_preferred_to_docker_compose_yml():
    found = find(in_shop("docker-compose.yml", "compose.yml"))
    assert found.files == ("/srv/shop/compose.yml",)
    assert found.passed_over == ("/srv/shop/docker-compose.yml",)


def test_the_override_file_is_not_added_to_explicitly_named_compose_files():
    disk = in_shop("compose.yml", "compose.override.yml")
    assert find(disk, ProjectOptions(files=["compose.yml"])).files == ("/srv/shop/compose.yml",)
    assert find(disk, COMPOSE_FILE="compose.yml").files == ("/srv/shop/compose.yml",)


def test_compose_file_in_dotenv_selects_files_and_the_dotenv_beside_them_is_read_too():
    disk = {
        "/srv/shop/.env": "COMPOSE_FILE=app/a.yml,b.yml COMPOSE_PATH_SEPARATOR=, A=near B=near",
        "/srv/shop/app/.env": "B=far C=far COMPOSE_PROFILES=tools,debug",
    }
    found = find(disk, A="shell")
    assert found.files == ("/srv/shop/app/a.yml", "/srv/shop/b.yml")
    assert [found.variables[name] for name in "ABC"] == ["shell", "near", "far"]
    assert (found.name, found.profiles) == ("app", ("tools", "debug"))


def test_with_a_named_file_only_the_env_file_beside_it_counts():
    disk = {"/srv/shop/.env": "A=near", "/srv/blog/.env": "B=far"}
    found = find(disk, ProjectOptions(files=["../blog/c.yml"]))
    assert ("A" in found.variables, found.variables["B"], found.name) == (False, "far", "blog")


@pytest.mark.parametrize(
    ("options", "environ", "value"),
    [
        (NO_OPTIONS, {}, "default"),
        (ProjectOptions(env_files=["prod.env"]), {}, "prod"),
        (NO_OPTIONS, {"COMPOSE_ENV_FILES": ".env,prod.env"}, "prod"),
        (NO_OPTIONS, {"COMPOSE_DISABLE_ENV_FILE": "1"}, None),
    ],
)
def test_other_env_files_replace_the_default_one(options, environ, value):
    disk = in_shop("compose.yml") | {"/srv/shop/.env": "A=default", "/srv/shop/prod.env": "A=prod"}
    assert find(disk, options, **environ).variables.get("A") == value


def test_the_project_directory_is_searched_and_gives_the_name():
    found = find({"/opt/My App.2/compose.yml": ""}, ProjectOptions(folder="/opt/My App.2"))
    assert (found.name, found.files) == ("myapp2", ("/opt/My App.2/compose.yml",))


@pytest.mark.parametrize(
    ("option", "dotenv", "written", "name"),
    [
        ("one", "COMPOSE_PROJECT_NAME=two", "three", "one"),
        ("", "COMPOSE_PROJECT_NAME=two", "three", "two"),
        ("", "COMPOSE_PROJECT_NAME=", "_Three!", "three"),
        ("", "", "", "shop"),
    ],
)
def test_the_name_comes_from_option_variable_file_or_folder(option, dotenv, written, name):
    disk = {"/srv/shop/compose.yml": written, "/srv/shop/.env": dotenv}
    found = find(disk, ProjectOptions(name=option))
    assert (found.name, found.variables["COMPOSE_PROJECT_NAME"]) == (name, name)


def test_the_option_for_profiles_replaces_the_variable():
    found = find(in_shop("compose.yml"), ProjectOptions(profiles=["a"]), COMPOSE_PROFILES="b")
    assert (found.profiles, found.variables["COMPOSE_PROFILES"]) == (("a",), "a")


@pytest.mark.parametrize(
    ("files", "last"),
    [
        ([], "compose.swarmlet.yml"),
        (["docker-compose.yml", "extra.yml"], "compose.swarmlet.yml"),
        (["docker-compose.yml", "compose.swarmlet.yml", "extra.yml"], "extra.yml"),
        (["production.yml"], "production.swarmlet.yml"),
        (["local.yml"], "local.yml"),
    ],
)
def test_the_swarmlet_file_is_named_after_the_first_file_and_merged_last(files, last):
    disk = in_shop("docker-compose.yml", "compose.override.yml")
    disk |= in_shop("compose.swarmlet.yml", "production.swarmlet.yml")
    assert find(disk, ProjectOptions(files=files)).files[-1] == f"/srv/shop/{last}"


def test_a_project_can_be_given_by_its_name_alone_without_files():
    assert find({}, ProjectOptions(name="shop")).files == ()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (NO_OPTIONS, "neither /srv/shop nor a folder above it has a compose.yaml"),
        (ProjectOptions(name="Shop"), "must have only lower-case letters"),
        (ProjectOptions(files=["/_/c.yml"]), "gives the project no name"),
        (ProjectOptions(files=["oci://x/y"]), "a file of this machine is wanted"),
    ],
)
def test_a_project_without_a_valid_name_or_local_files_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        find({}, options)
