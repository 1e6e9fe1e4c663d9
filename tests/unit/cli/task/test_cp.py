"""``cp`` follows the rules of ``docker cp``, and a task's archive stays inside its target."""

import base64
import io
import json
import tarfile
from unittest import mock

import pytest
from swarmlet.client.api import Client, RemoteError

from tests.fakes import swarm
from tests.fakes.api_server import Pieces

FOLDER, LINK, HARD_LINK = tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE


def archive(*entries):
    """An archive of ``(name, content)``, ``(name, FOLDER, "")`` and ``(name, LINK, target)``."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, *rest in entries:
            entry, content = tarfile.TarInfo(name), b""
            entry.mode = 0o4755
            if len(rest) == 2:
                entry.type, entry.linkname = rest
            else:
                content = rest[0].encode()
                entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


FILE = archive(("a.txt", "new"))
SITE = archive(("site", FOLDER, ""), ("site/a.txt", "new"), ("site/b", HARD_LINK, "site/a.txt"))


@pytest.fixture
def here(tmp_path, monkeypatch):
    """The working folder, with a file and an empty folder."""
    folder = tmp_path / "here"
    (folder / "dir").mkdir(parents=True)
    (folder / "old").write_text("old")
    monkeypatch.chdir(folder)
    return folder


@pytest.fixture
def sends(api):
    web = swarm.service("web")
    task = swarm.task(web, 1)
    api.on("GET /services/web", web)
    api.on("GET /tasks", [task])
    return lambda data: api.on(f"GET /containers/{task['ID']}/archive", Pieces([data]))


def files(folder):
    return {str(p.relative_to(folder)): p.read_text() for p in folder.rglob("*") if p.is_file()}


@pytest.mark.parametrize(
    ("data", "source", "target", "written"),
    [
        (FILE, "/a.txt", "dir", ["dir/a.txt"]),
        (FILE, "/a.txt", "other", ["other"]),
        (FILE, "/a.txt", "old", ["old"]),
        (SITE, "/site", "dir", ["dir/site/a.txt", "dir/site/b"]),
        (SITE, "/site", "other/", ["other/a.txt", "other/b"]),
        (SITE, "/site/.", "dir", ["dir/a.txt", "dir/b"]),
        (SITE, "/", "dir", ["dir/site/a.txt", "dir/site/b"]),
    ],
    ids=range(7),
)
def test_a_copy_lands_where_docker_puts_it(cli, sends, here, *, data, source, target, written):
    sends(data)
    assert cli("cp", f"web:{source}", target).status == 0
    assert files(here) == {"old": "old"} | dict.fromkeys(written, "new")
    assert (here / written[0]).stat().st_mode & 0o7777 == 0o755


@pytest.mark.parametrize(
    ("data", "target", "reason"),
    [
        (FILE, "missing/", "there is no folder"),
        (FILE, "missing/a", "there is no folder"),
        (SITE, "old", "a folder cannot replace"),
        (FILE[:513], "old", "ends early"),
    ],
    ids=range(4),
)
def test_a_copy_that_fails_leaves_the_files_as_they_were(cli, sends, here, data, target, reason):
    sends(data)
    done = cli("cp", "web:/x", target)
    assert done.status
    assert reason in done.err
    assert files(here) == {"old": "old"}


def test_an_archive_that_is_cut_between_two_files_is_an_error(cli, sends, here):
    sends(SITE[:1536])
    assert "ends early" in cli("cp", "web:/site", "dir").err


@pytest.mark.parametrize(
    "entries",
    [
        [("x/../../old", "evil")],
        [("old", "evil")],
        [("{here}/old", "evil")],
        [("x/up", LINK, "{here}"), ("x/up/old", "evil")],
        [("x/up", LINK, "../.."), ("x/up", FOLDER, ""), ("x/up/old", "evil")],
        [("x/f", LINK, "{here}/old"), ("x/f", "evil")],
        [("x/f", HARD_LINK, "x/../../old"), ("x/f", "evil")],
        [("x/up", LINK, "{here}"), ("x/f", HARD_LINK, "x/up/old")],
        [("x/earlier/old", "evil")],
    ],
    ids=range(9),
)
def test_no_entry_reaches_a_file_outside_the_target(cli, sends, here, entries):
    (here / "dir/x").mkdir()
    (here / "dir/x/earlier").symlink_to(here)
    filled = [[p.format(here=here) if isinstance(p, str) else p for p in e] for e in entries]
    sends(archive(("x", FOLDER, ""), *filled))
    done = cli("cp", "web:/x", "dir")
    assert done.status in {0, 1}, done.err
    assert ((here / "old").read_text(), (here / "old").stat().st_nlink) == ("old", 1)
    assert sorted(path.name for path in here.iterdir()) == ["dir", "old"]
    assert [path.name for path in (here / "dir").iterdir()] == ["x"]


@pytest.fixture
def uploads(sends, monkeypatch):
    """The task has the folder /srv, a link to it and a file. Returns what it has got."""
    known = {"/srv": (1 << 31, ""), "/link": (1 << 27, "/srv"), "/srv/file": (0o644, "")}
    got = []

    def head(_path, query, _header):
        if query["path"] not in known:
            raise RemoteError(404, "status 404", code="", advice="")
        mode, target = known[query["path"]]
        return base64.b64encode(json.dumps({"mode": mode, "linkTarget": target}).encode())

    def upload(_path, query, chunks):
        assert query["noOverwriteDirNonDir"] == "true"  # or a file could replace a whole folder
        with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as tar:
            got.append((query["path"], tar.getnames()))

    monkeypatch.setattr(Client, "head", mock.Mock(side_effect=head))
    monkeypatch.setattr(Client, "upload", mock.Mock(side_effect=upload))
    return got


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("old", "/srv", ("/srv", ["old"])),
        ("old", "link", ("/srv", ["old"])),
        ("old", "/srv/file", ("/srv", ["file"])),
        ("dir", "/srv", ("/srv", ["dir", "dir/a"])),
        ("dir/", "/srv/new", ("/srv", ["new", "new/a"])),
        ("dir/.", "/srv", ("/srv", ["a"])),
        ("dir/.", "/srv/new", ("/srv", ["new", "new/a"])),
    ],
)
def test_a_copy_into_a_task_lands_where_docker_puts_it(
    cli, uploads, here, source, target, expected
):
    (here / "dir/a").write_text("a")
    assert cli("cp", source, f"web:{target}").status == 0
    assert uploads == [expected]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("dir", "web:/srv/file"), "a folder cannot replace"),
        (("old", "web:/missing/"), "there is no folder web:/missing"),
        (("dir", "web:/missing/new"), "there is no folder web:/missing"),
        (("missing", "web:/srv"), "cannot read missing"),
        (("old", "./a:b"), "exactly one"),
        (("web:/a", "web:/b"), "exactly one"),
        (("old", "web:"), "a path is empty"),
    ],
)
def test_a_wrong_copy_sends_nothing(cli, uploads, here, words, reason):
    assert reason in cli("cp", *words).err
    assert uploads == []


def test_a_copy_into_one_of_several_replicas_says_so(api, cli, uploads, here):
    web = swarm.service("web", replicas=2)
    api.on("GET /tasks", [swarm.task(web, 1), swarm.task(web, 2)])
    assert "only one got the copy" in cli("cp", "old", "web:/srv").err
    assert cli("cp", "old", "web.2:/srv").err == ""


def test_an_unknown_task_is_not_taken_for_a_missing_folder(api, cli, uploads, here):
    api.refuse("GET /containers/wbe/json", 404, "No such container: wbe", code="engine-error")
    done = cli("cp", "old", "wbe:/missing/a")
    assert (done.status, uploads) == (3, [])
    assert "No such container: wbe" in done.err


def test_a_missing_source_is_named_as_it_was_typed(cli, sends, here, api):
    task = swarm.task(swarm.service("web"), 1)
    api.refuse(f"GET /containers/{task['ID']}/archive", 404, "Could not find the file in 1fecb0c6")
    done = cli("cp", "web:/www/*.html", ".")
    assert done.status == 3
    assert "there is no file or folder web:/www/*.html" in done.err


def mount(api, **types):
    """Give the task mounts of these types; ``a_b`` is at /a/b."""
    web = swarm.service("web")
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"] = [
        {"Type": kind, "Target": "/" + name.replace("_", "/")} for name, kind in types.items()
    ]
    api.on("GET /tasks", [swarm.task(web, 1)])


@pytest.mark.parametrize(
    "words",
    [
        ("old", "web:/srv"),
        ("old", "web:/link"),
        ("dir/.", "web:/srv"),
        ("web:/srv/file", "dir"),
        ("web:srv", "dir"),
        ("web:/dev/shm/a", "dir"),
    ],
)
def test_files_in_memory_are_refused_as_the_engine_would_miss_them(api, cli, uploads, here, words):
    mount(api, srv="tmpfs")
    done = cli("cp", *words)
    assert (done.status, uploads, files(here)) == (1, [], {"old": "old"})
    assert "only in memory" in done.err
    assert "swarmlet exec web" in done.err


def test_a_volume_inside_a_tmpfs_is_on_disk(api, cli, uploads, here):
    mount(api, srv="tmpfs", srv_dir="volume")
    assert cli("cp", "dir", "web:/srv").status == 0
    assert uploads == [("/srv", ["dir"])]
