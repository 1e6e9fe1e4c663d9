"""``backup now`` for managers of 0.5, which take one request for each volume."""

from collections import deque
from collections.abc import Iterable, Sequence

from swarmlet.cli.app import App
from swarmlet.cli.cluster_backups.watch import BackupWatch
from swarmlet.cli.common.output import count_of
from swarmlet.client.api import RemoteError
from swarmlet.client.typed import ask
from swarmlet.model.api import cluster_backups
from swarmlet.model.api.cluster_backups import (
    BackupOverview,
    BackupQuery,
)
from swarmlet.model.api.volume_operations import (
    BACK_UP,
    SHOW_REQUEST,
    RequestProgress,
    VolumeBackupRequest,
)
from swarmlet.model.paths import name_first
from swarmlet.runtime.plain_text import one_line


def back_up_all(app: App, watch: BackupWatch, overview: BackupOverview, *, detach: bool) -> None:
    names = [volume.names[0] for volume in overview.volumes if volume.has_place]
    busy = [] if detach else _busy_volumes(overview)
    requests = _request_volumes(app, watch, (name for name in names if name not in busy))
    if not detach:
        _await_volumes(app, watch, requests)
    if busy:
        _await_idle(app, watch, busy)
        _await_volumes(app, watch, _request_volumes(app, watch, busy))
    # Last, so that the saved state knows the backups of the volumes.
    number = ask(app.client, cluster_backups.NOW, BackupQuery()).number
    if not detach:
        watch.await_state(number)


def _busy_volumes(overview: BackupOverview) -> list[str]:
    return [v.names[0] for v in overview.volumes if v.has_place and v.is_busy]


def _request_volumes(app: App, watch: BackupWatch, names: Iterable[str]) -> dict[str, str]:
    """Request backups, and return the ID of each request that was not refused."""
    requests = {}
    for name in names:
        try:
            requests[name] = ask(app.client, BACK_UP, VolumeBackupRequest(), name=name).id
        except RemoteError as error:
            watch.fail(f"volume {name}", error.message)
    return requests


def _await_idle(app: App, watch: BackupWatch, names: Sequence[str]) -> None:
    """Wait until these volumes have no earlier request under way.

    An earlier backup would not do, since it may lack the latest writes.
    """
    with app.note_if_slow(f"waiting for an earlier request for {name_first(names)} …"):
        for overview in watch.overviews():
            if set(names).isdisjoint(_busy_volumes(overview)):
                return


def _await_volumes(app: App, watch: BackupWatch, requests: dict[str, str]) -> None:
    """Report each backup when it ends. The leader takes them in an order of its own."""
    waiting = deque(requests)
    if not waiting:
        return

    def read() -> RequestProgress:
        name = waiting[0]
        return ask(app.client, SHOW_REQUEST, name=name, id=requests[name])

    with app.note_if_slow(f"backing up {count_of(len(waiting), 'volume')} …"):
        for status in watch.poll(read):
            name = waiting.popleft()
            if status.state == "running":
                waiting.append(name)
            elif status.state == "done":
                app.note(one_line(f"volume {name}: {status.message}"))
            else:
                watch.fail(f"volume {name}", status.message)
            if not waiting:
                return
