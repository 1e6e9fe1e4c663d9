"""Reads a project's files through the import's program, and decides which paths are data."""

import os
import shutil
from unittest.mock import Mock

import pytest
from swarmlet.cli.errors import CliError
from swarmlet.cli.swarm_import import helper_program
from swarmlet.cli.swarm_import.core.facts import ImportChoices
from swarmlet.cli.swarm_import.core.project import SOURCE, ProjectContainer
from swarmlet.cli.swarm_import.project_definition import DefinitionReader
from swarmlet.model.file_archives import read_archive

from tests.fakes.import_sources import details
from tests.needs import needs

#: The project's folder on its machine. This one has no such folder.
FOLDER = "/nowhere/srv/shop"
LONG_AGO = (0, 0)


class Machine:
    """The machine that has the project's files."""

    def __init__(self, host, app):
        self._host, self._app = host, app
        self.root = host.root
        self.folder = host.root / "srv/shop"

    def write(self, name, content=b"text"):
        file = self.folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        os.utime(file, LONG_AGO)
        return file

    def read(self, *mounts, services=("db",), **choices):
        labels = {"project.working_dir": FOLDER, "project.config_files": f"{FOLDER}/compose.yml"}
        containers = [
            ProjectContainer.parse(details(name, *mounts, labels=labels), {}) for name in services
        ]
        sides = Mock(app=self._app, old={SOURCE: self._host}, machine="old")
        sides.name = "shop"
        images = {"sha256:1": {"Config": {"Volumes": {"/declared": {}}}}}
        scratch = self.root / "scratch"
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir()
        return DefinitionReader(sides, containers, images, ImportChoices(**choices), scratch).read()

    def mounting(self, *items):
        """Read a project whose one service has these items below ``volumes``."""
        self.write("compose.yml", f"services: {{db: {{image: app, volumes: {list(items)}}}}}")
        return self.read()


@pytest.fixture
def machine(make_host, cluster):
    with cluster.app() as app:
        yield Machine(make_host("old"), app)


def data_paths(files):
    """The paths that are copied into a volume, and into which nothing is sent."""
    sent = {file.origin.text for file in files.loaded.stack.files if file.origin}
    copied = (move.source for move in files.definition.path_moves)
    is_kept = (p for p in copied if p not in sent or not any(_archives(files)[p]))
    return [path.removeprefix(f"{FOLDER}/") for path in is_kept]


def _archives(files):
    """The contents of the files in each archive, by its path."""
    pairs = zip(files.loaded.stack.files, files.loaded.data, strict=True)
    return {
        file.origin.text: [entry.data for entry in read_archive(data) if entry.data]
        for file, data in pairs
        if file.origin.source == "pack"
    }


def test_all_files_that_the_project_refers_to_come_from_its_machine(machine):
    machine.write(
        "compose.yml",
        """
        include: [../common/more.yml]
        services:
          db:
            image: app:$TAG
            env_file: [/nowhere/etc/db.env, {path: absent.env, required: false}]
            secrets: [key]
            volumes: [./conf:/conf:ro]
        secrets: {key: {file: ./key}}
        """,
    )
    machine.write(".env", "TAG=7")
    machine.write("../common/more.yml", "services: {web: {image: web}}")
    machine.write("../../etc/db.env", "KEY=value")
    machine.write("key", "secret")
    machine.write("conf/a/b.conf", "setting")

    files = machine.read()

    db = files.definition.specs["db"].task_template.container
    assert (db.image, db.env) == ("app:7", ("KEY=value",))
    assert "web" in files.definition.specs
    assert _archives(files) == {f"{FOLDER}/key": [b"secret"], f"{FOLDER}/conf": [b"setting"]}
    assert [mount.target for mount in db.mounts] == ["/declared"]


def test_a_folder_that_a_service_may_write_is_data_and_is_not_fetched(machine, monkeypatch):
    machine.write("site/index.html", "page")
    machine.write("site/uploads/photo", "photo")
    blocks = Mock(wraps=helper_program._blocks)
    monkeypatch.setattr(helper_program, "_blocks", blocks)

    files = machine.mounting("./site:/site:ro", "./site/uploads:/uploads")

    assert data_paths(files) == ["site/uploads"]
    assert _archives(files)[f"{FOLDER}/site"] == [b"page"]
    assert "photo" not in {call.args[0].name for call in blocks.call_args_list}


def test_a_writable_file_is_treated_as_data_unless_it_is_unchanged_text(machine):
    machine.write("nginx.conf")
    machine.write("rows.sqlite", b"SQLite\0")
    machine.write("acme.json").touch()
    files = machine.mounting("./nginx.conf:/a", "./rows.sqlite:/b", "./acme.json:/c")
    assert data_paths(files) == ["acme.json", "rows.sqlite"]
    names = [move.file for move in files.definition.path_moves]
    assert names == ["acme.json", "nginx.conf", "rows.sqlite"]


def test_a_read_only_folder_is_treated_as_data_if_it_is_too_large_to_send(machine):
    machine.write("small/file")
    machine.write("noise/file", os.urandom(600_000))
    os.truncate(machine.write("huge/file"), 1 << 40)
    files = machine.mounting("./small:/a:ro", "./noise:/b:ro", "./huge:/c:ro")
    assert data_paths(files) == ["huge", "noise"]


@needs("root")
def test_a_private_file_of_another_user_is_treated_as_data_so_that_it_keeps_its_owner(machine):
    for name, mode in (("key", 0o600), ("certificate", 0o644)):
        os.chown(machine.write(name), 70, 70)
        (machine.folder / name).chmod(mode)
    assert data_paths(machine.mounting("./key:/a:ro", "./certificate:/b:ro")) == ["key"]


def test_only_the_profiles_of_services_with_containers_are_on(machine):
    machine.write(
        "compose.yml",
        "services: {db: {image: a}, web: {image: a, profiles: [w]}, x: {image: a, profiles: [y]}}",
    )
    files = machine.read(services=("db", "web"))
    assert list(files.definition.specs) == ["db", "web"]
    assert files.command == ["-p", "shop", "-f", "compose.yml", "--profile", "w"]


def test_a_local_copy_of_the_compose_file_gives_the_same_data_moves_as_the_machines_own(
    machine, tmp_path
):
    machine.write("data/rows")
    [there] = machine.mounting("./data:/data").definition.path_moves
    (tmp_path / "laptop").mkdir()
    copy = shutil.move(machine.folder / "compose.yml", tmp_path / "laptop")
    with pytest.raises(CliError, match=f"old does not have {FOLDER}/compose.yml"):
        machine.read()
    files = machine.read((f"{FOLDER}/data", "/data"), files=(copy,))
    assert files.definition.path_moves == [there]


def test_a_compose_file_that_is_newer_than_all_containers_is_reported(machine):
    assert not machine.mounting().findings
    (machine.folder / "compose.yml").touch()
    assert [finding.subject for finding in machine.read().findings] == [f"{FOLDER}/compose.yml"]
