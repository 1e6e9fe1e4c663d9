"""``cp`` follows the rules of ``docker cp``."""

import pytest

from tests.commands.service.helpers import run, start


@pytest.fixture
def here(cluster, tmp_path):
    """The working folder, with a file and an empty folder."""
    (tmp_path / "dir").mkdir()
    (tmp_path / "old").write_text("old")
    return tmp_path


def start_with_files(cluster, options=""):
    """Start web with the folder /srv, a link to it and a file. Returns the "/" of each task."""
    start(cluster, options)
    engine = cluster.machines["n1"].engine
    containers = sorted(engine.running("web"), key=lambda container: container["Name"])
    roots = [engine.files.folder(container) for container in containers]
    for root in roots:
        (root / "srv").mkdir()
        (root / "srv/file").write_text("new")
        (root / "link").symlink_to("srv")
    return roots


UNCHANGED = {"srv/file": "new"}


@pytest.fixture
def there(cluster):
    return start_with_files(cluster)[0]


def files(folder):
    return {str(p.relative_to(folder)): p.read_text() for p in folder.rglob("*") if p.is_file()}


@pytest.mark.parametrize(
    ("source", "target", "written"),
    [
        ("/srv/file", "dir", ["dir/file"]),
        ("/srv/file", "other", ["other"]),
        ("/srv/file", "old", ["old"]),
        ("/srv", "dir", ["dir/srv/file", "dir/srv/b"]),
        ("/srv", "other/", ["other/file", "other/b"]),
        ("/srv/.", "dir", ["dir/file", "dir/b"]),
        ("/", "dir", ["dir/srv/file", "dir/srv/b"]),
    ],
)
def test_a_copy_out_of_a_task_lands_where_docker_cp_would_put_it(
    cluster, there, here, source, target, written
):
    (there / "srv/file").chmod(0o4755)
    (there / "srv/b").hardlink_to(there / "srv/file")
    cluster.ok("cp", f"web:{source}", target)
    assert files(here) == {"old": "old"} | dict.fromkeys(written, "new")
    assert (here / written[0]).stat().st_mode & 0o7777 == 0o755


@pytest.mark.parametrize(
    ("source", "target", "written"),
    [
        ("old", "/srv", "srv/old"),
        ("old", "link", "srv/old"),
        ("old", "/srv/file", "srv/file"),
        ("dir", "/srv", "srv/dir/a"),
        ("dir/", "/srv/new", "srv/new/a"),
        ("dir/.", "/srv", "srv/a"),
        ("dir/.", "/srv/new", "srv/new/a"),
    ],
)
def test_a_copy_into_a_task_lands_where_docker_puts_it(
    cluster, there, here, source, target, written
):
    (here / "dir/a").write_text("old")
    result = run(cluster, f"cp {source} web:{target}")
    assert result.status == 0, result.err
    assert files(there) == UNCHANGED | {written: "old"}
    [upload] = (request for request in result.requests if request.method == "PUT")
    # Without the second, a file could replace a whole folder.
    assert upload.query == {"path": "/srv", "noOverwriteDirNonDir": "true"}


def refusal(cluster, here, words):
    """Run a copy that must fail, and change no file at either end."""
    result = run(cluster, f"cp {words}")
    assert result.status, words
    assert "PUT" not in {request.method for request in result.requests}, words
    assert files(here) == {"old": "old"}, words
    return result


def test_cp_with_invalid_paths_is_refused_and_changes_no_file(cluster, there, here):
    reasons = {
        "web:/srv/file missing/": "there is no folder",
        "web:/srv/file missing/a": "there is no folder",
        "web:/srv old": "a folder cannot replace",
        "dir web:/srv/file": "a folder cannot replace",
        "old web:/missing/": "there is no folder web:/missing",
        "dir web:/missing/new": "there is no folder web:/missing",
        "missing web:/srv": "cannot read missing",
        "old ./a:b": "exactly one",
        "web:/a web:/b": "exactly one",
        "old web:": "a path is empty",
    }
    for words, reason in reasons.items():
        assert reason in refusal(cluster, here, words).err


def test_cp_warns_that_only_one_of_several_replicas_got_the_copy(cluster, cli, here):
    roots = start_with_files(cluster, "--replicas 2")
    assert "only one got the copy" in cli("cp", "old", "web:/srv").err
    assert sum((root / "srv/old").exists() for root in roots) == 1
    assert cli("cp", "old", "web.2:/srv/b").err == ""
    assert [(root / "srv/b").exists() for root in roots] == [False, True]


def test_an_unknown_task_is_not_taken_for_a_missing_folder(cluster, there, here):
    done = refusal(cluster, here, "old wbe:/missing/a")
    assert done.status == 3
    assert "No such container: wbe" in done.err


def test_a_missing_source_is_named_as_it_was_typed(cluster, there, here):
    done = refusal(cluster, here, "web:/www/*.html .")
    assert done.status == 3
    assert "there is no file or folder web:/www/*.html" in done.err


def test_cp_refuses_paths_on_a_tmpfs_which_the_engine_cannot_reach(cluster, here):
    start_with_files(cluster, "--mount type=tmpfs,dst=/srv")
    uploads = ("old web:/srv", "old web:/link", "dir/. web:/srv")
    for words in (*uploads, "web:/srv/file dir", "web:srv dir", "web:/dev/shm/a dir"):
        done = refusal(cluster, here, words)
        assert done.status == 1
        assert "only in memory" in done.err
        assert "swarmlet exec web" in done.err


def test_a_copy_into_a_volume_that_is_mounted_inside_a_tmpfs_is_allowed(cluster, here):
    [there] = start_with_files(cluster, "--mount type=tmpfs,dst=/srv --mount dst=/srv/dir")
    cluster.ok("cp", "dir", "web:/srv")
    assert (there / "srv/dir").is_dir()
