"""Follows the backups and the checks that the leader carries out, and reports each."""

from collections.abc import Callable, Iterator
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.polling import poll
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.model.cluster_backups.settings import LEAST_KEPT
from swarmlet.model.json_types import Json
from swarmlet.runtime.plain_text import one_line

PATH: Final = "/swarmlet/cluster-backups"
STATE: Final = "the state"


class BackupWatch:
    """A part that fails is reported and added to ``failed``, and the others go on."""

    def __init__(self, app: App, limit: float | None) -> None:
        self.failed: list[str] = []
        #: The volumes that get no new backup, and whose latest one cannot be restored.
        self.unprotected: list[str] = []
        self._app = app
        self._deadline = None if limit is None else app.monotonic() + limit

    def fail(self, part: str, reason: str) -> None:
        self._app.warn(f"{part}: {reason}")
        self.failed.append(part)

    def poll(self, read: Callable[[], Json], work: str = "backup") -> Iterator[Json]:
        app = self._app
        limit = None if self._deadline is None else self._deadline - app.monotonic()
        yield from poll(app, read, limit)
        raise DidNotConverge(
            f"the {work} has not finished, and continues", advice="swarmlet backup ls shows it"
        )

    def overviews(self, work: str = "backup") -> Iterator[Json]:
        return self.poll(lambda: self._app.client.get(PATH), work)

    def await_all(self, request: Json) -> None:
        """Report each volume's backup when it ends, then the state's."""
        reported: set[str] = set()
        known: set[str] = set()
        with self._app.note_if_slow("backing up the volumes; Ctrl-C does not stop that …"):
            for overview in self.overviews():
                volumes = [volume for volume in overview["Volumes"] if volume["HasPlace"]]
                # A volume that is deployed meanwhile is no part of the request.
                known = known or {name for volume in volumes for name in volume["Names"]}
                volumes = [volume for volume in volumes if not known.isdisjoint(volume["Names"])]
                for volume in volumes:
                    if not volume["IsAwaited"] and reported.isdisjoint(volume["Names"]):
                        reported.update(volume["Names"])
                        self._report_volume(volume, request["Index"])
                if not any(volume["IsAwaited"] for volume in volumes):
                    break
        self.await_state(request["Number"])
        if not self.failed:  # else the check would meet the same trouble, and only delay the error
            self._await_check_of_skipped()

    def _await_check_of_skipped(self) -> None:
        """Report the volumes that get no new backup, if their latest is lost or unchecked."""
        with self._app.note_if_slow("checking the backups of the other volumes …"):
            skipped = next(
                each
                for each in map(_skipped_volumes, self.overviews("check"))
                if not any(_is_coming(repository) for _, repository in each)
            )
        for volume, repository in skipped:
            title = _title(volume)
            if volume["IsDamaged"]:
                self._app.warn(f"{title}: its latest backup is damaged, and it gets no new one")
                if not volume["IsGivenUp"]:  # else the command would fail for ever
                    self.unprotected += volume["Names"]
            elif repository["IsAwaited"]:
                self._app.warn(f"{title}: not checked, because {repository['Obstacle']}")

    def _report_volume(self, volume: Json, index: int) -> None:
        title = _title(volume)
        last = volume["Last"]
        if last is None or last["Index"] < index:
            self.fail(title, volume["Status"] or "its backup was cancelled")
        elif last["Failed"]:
            self.fail(title, last["Message"])
        else:
            self._app.note(one_line(f"{title}: {last['Message']}"))

    def await_state(self, number: int) -> None:
        with self._app.note_if_slow("saving the state and the images …"):
            overview = next(each for each in self.overviews() if _has_answered(each, number))
        state = overview.get("State")
        if not state:
            raise CliError("the cluster's backups were turned off meanwhile")
        if state["Error"]:
            self.fail(STATE, state["Error"])
        else:
            images = f"{state['Images']} stored image{'' if state['Images'] == 1 else 's'}"
            line = f"state and {images}: backed up to {state['Repository']}"
            if overview.get("KeepsRecent") is False:
                line += f"; keep removes it after {LEAST_KEPT} later states at the earliest"
            self._app.note(line)

    def await_checks(self) -> None:
        """Report the result of each repository's check, when all have ended that can."""
        with self._app.note_if_slow("checking the backups …"):
            overview = next(
                each
                for each in self.overviews("check")
                if not any(map(_is_coming, each["Repositories"]))
            )
        for repository in overview["Repositories"]:
            place = repository["Repository"]
            if repository["IsAwaited"]:
                self.fail(place, f"not checked, because {repository['Obstacle']}")
            elif repository["Problem"]:
                self._app.warn(f"{repository['Problem']}; {repository['Advice']}")
                self.failed.append(place)
            else:
                self._app.note(f"{place}: no file is missing, and the data that was read is whole")
        for volume in overview["Volumes"]:
            if volume["Repository"] not in self.failed:
                self._report_latest_elsewhere(volume)

    def _report_latest_elsewhere(self, volume: Json) -> None:
        """A repository that is whole says nothing about a latest backup that was never in it."""
        title = _title(volume)
        if volume["IsDamaged"] and not volume["IsGivenUp"]:
            remedy = f"make a new one: swarmlet volume backup {volume['Names'][0]}"
            self.fail(title, f"its latest backup cannot be restored; {remedy}")
        elif volume["IsUnchecked"]:
            self._app.warn(
                f"{title}: not checked, because no setting names the place of its latest backup"
            )


def _title(volume: Json) -> str:
    return f"volume {' + '.join(volume['Names'])}"


def _skipped_volumes(overview: Json) -> list[tuple[Json, Json]]:
    """The volumes that have backups but get no new one, each with the state of its repository."""
    return [
        (volume, repository)
        for volume in overview["Volumes"]
        for repository in overview["Repositories"]
        if not volume["HasPlace"] and volume["Repository"] == repository["Repository"]
    ]


def _has_answered(overview: Json, number: int) -> bool:
    """Whether a request for a state has ended, if only because the backups were turned off."""
    return "State" not in overview or overview["State"]["Answered"] >= number


def _is_coming(repository: Json) -> bool:
    """Whether a requested check of a repository will end without anybody's help."""
    return bool(repository["IsAwaited"] and not repository["Obstacle"])
