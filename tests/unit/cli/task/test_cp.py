"""``cp`` with a broken server: an archive that is cut, or that reaches out of its target."""

import io
import tarfile

import pytest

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


def test_an_archive_that_is_cut_within_a_file_leaves_the_old_file(cli, sends, here):
    sends(FILE[:513])
    done = cli("cp", "web:/x", "old")
    assert done.status
    assert "ends early" in done.err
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
def test_no_archive_entry_can_write_to_a_file_outside_the_target_folder(cli, sends, here, entries):
    (here / "dir/x").mkdir()
    (here / "dir/x/earlier").symlink_to(here)
    filled = [[p.format(here=here) if isinstance(p, str) else p for p in e] for e in entries]
    sends(archive(("x", FOLDER, ""), *filled))
    done = cli("cp", "web:/x", "dir")
    assert done.status in {0, 1}, done.err
    assert ((here / "old").read_text(), (here / "old").stat().st_nlink) == ("old", 1)
    assert sorted(path.name for path in here.iterdir()) == ["dir", "old"]
    assert [path.name for path in (here / "dir").iterdir()] == ["x"]
