"""Follows the backups and the checks that the leader carries out, and reports each."""

from collections.abc import Callable, Iterator
from typing import Final, TypeVar

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.client.typed import ask
from swarmlet.model.api import cluster_backups
from swarmlet.model.api.cluster_backups import (
    BackupOverview,
    RepositoryHealth,
    RequestedBackup,
    SavedVolumes,
)
from swarmlet.model.cluster_backups.settings import LEAST_KEPT, FullBackup
from swarmlet.runtime.plain_text import one_line

T = TypeVar("T")

STATE: Final = "the state"


class BackupWatch:
    """Waits for the leader's backups and checks, and prints the result of each.

    One that fails is added to ``failed``, and the others go on.
    """

    def __init__(self, app: App, limit: float | None) -> None:
        self.failed: list[str] = []
        #: The volumes that get no new backup, and whose latest one cannot be restored.
        self.unprotected: list[str] = []
        self._app = app
        self._deadline = None if limit is None else app.monotonic() + limit

    def fail(self, part: str, reason: str) -> None:
        self._app.warn(f"{part}: {reason}")
        self.failed.append(part)

    def poll(self, read: Callable[[], T], work: str = "backup") -> Iterator[T]:
        app = self._app
        limit = None if self._deadline is None else self._deadline - app.monotonic()
        yield from poll(app, read, limit)
        raise DidNotConverge(
            f"the {work} has not finished, and continues", advice="swarmlet backup ls shows it"
        )

    def overviews(self, work: str = "backup") -> Iterator[BackupOverview]:
        return self.poll(lambda: ask(self._app.client, cluster_backups.SHOW), work)

    def await_all(self, request: RequestedBackup | FullBackup) -> None:
        """Report each volume's backup when it ends, then the state's."""
        reported: set[str] = set()
        known: set[str] = set()
        with self._app.note_if_slow("backing up the volumes; Ctrl-C does not stop that …"):
            for overview in self.overviews():
                volumes = [volume for volume in overview.volumes if volume.has_place]
                # A volume that is deployed meanwhile is no part of the request.
                known = known or {name for volume in volumes for name in volume.names}
                volumes = [volume for volume in volumes if not known.isdisjoint(volume.names)]
                for volume in volumes:
                    if not volume.is_awaited and reported.isdisjoint(volume.names):
                        reported.update(volume.names)
                        self._report_volume(volume, request.index)
                if not any(volume.is_awaited for volume in volumes):
                    break
        self.await_state(request.number)
        if not self.failed:  # else the check would meet the same trouble, and only delay the error
            self._await_check_of_skipped()

    def _await_check_of_skipped(self) -> None:
        """Report the volumes that get no new backup, if their latest is damaged or unchecked."""
        with self._app.note_if_slow("checking the backups of the other volumes …"):
            skipped = next(
                each
                for each in map(_skipped_volumes, self.overviews("check"))
                if not any(_is_coming(repository) for _, repository in each)
            )
        for volume, repository in skipped:
            title = _title(volume)
            if volume.is_damaged:
                self._app.warn(f"{title}: its latest backup is damaged, and it gets no new one")
                if not volume.is_given_up:  # else the command would fail for ever
                    self.unprotected += volume.names
            elif repository.is_awaited:
                self._app.warn(f"{title}: not checked, because {repository.obstacle}")

    def _report_volume(self, volume: SavedVolumes, index: int) -> None:
        title = _title(volume)
        last = volume.last
        if last is None or last.index < index:
            self.fail(title, volume.status or "its backup was cancelled")
        elif last.failed:
            self.fail(title, last.message)
        else:
            self._app.note(one_line(f"{title}: {last.message}"))

    def await_state(self, number: int) -> None:
        with self._app.note_if_slow("saving the state and the images …"):
            overview = next(each for each in self.overviews() if _has_answered(each, number))
        state = overview.state
        if not state:
            raise CliError("the cluster's backups were turned off meanwhile")
        if state.error:
            self.fail(STATE, state.error)
        else:
            images = f"{state.images} stored image{'' if state.images == 1 else 's'}"
            line = f"state and {images}: backed up to {state.repository}"
            if overview.keeps_recent is False:
                line += f"; keep removes it after {LEAST_KEPT} later states at the earliest"
            self._app.note(line)

    def await_checks(self) -> None:
        """Wait for all repository checks that can finish, and report each result."""
        with self._app.note_if_slow("checking the backups …"):
            overview = next(
                each
                for each in self.overviews("check")
                if not any(map(_is_coming, each.repositories or ()))
            )
        for repository in overview.repositories or ():
            place = repository.repository
            if repository.is_awaited:
                self.fail(place, f"not checked, because {repository.obstacle}")
            elif repository.problem:
                self._app.warn(f"{repository.problem}; {repository.advice}")
                self.failed.append(place)
            else:
                self._app.note(f"{place}: no file is missing, and the data that was read is whole")
        for volume in overview.volumes:
            if volume.repository not in self.failed:
                self._report_latest_elsewhere(volume)

    def _report_latest_elsewhere(self, volume: SavedVolumes) -> None:
        """Report a volume whose latest backup is in another repository, damaged or unchecked.

        A repository that has passed its check says nothing about a backup that was never in it.
        """
        title = _title(volume)
        if volume.is_damaged and not volume.is_given_up:
            remedy = f"make a new one: swarmlet volume backup {volume.names[0]}"
            self.fail(title, f"its latest backup cannot be restored; {remedy}")
        elif volume.is_unchecked:
            self._app.warn(
                f"{title}: not checked, because no setting names the place of its latest backup"
            )


def _title(volume: SavedVolumes) -> str:
    return f"volume {' + '.join(volume.names)}"


def _skipped_volumes(overview: BackupOverview) -> list[tuple[SavedVolumes, RepositoryHealth]]:
    """The volumes that have backups but get no new one, each with the state of its repository."""
    return [
        (volume, repository)
        for volume in overview.volumes
        for repository in overview.repositories or ()
        if not volume.has_place and volume.repository == repository.repository
    ]


def _has_answered(overview: BackupOverview, number: int) -> bool:
    """Whether a requested backup of the cluster's state has ended, or backups are now off."""
    return not overview.state or overview.state.answered >= number


def _is_coming(repository: RepositoryHealth) -> bool:
    """Whether a requested check of a repository will end without anybody's help."""
    return bool(repository.is_awaited and not repository.obstacle)
