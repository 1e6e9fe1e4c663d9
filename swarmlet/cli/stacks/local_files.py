"""The plan's lines for mounted paths whose files here are not what the services get.

Under Compose, the folder is the data, so people fill or remove it to restore or reset a service.
Here that changes nothing, and the plan must say so.
"""

import os
import shlex
from collections.abc import Collection, Iterator
from dataclasses import replace

from swarmlet.cli import git
from swarmlet.cli.app import App
from swarmlet.cli.common.limited_access import is_limited
from swarmlet.cli.errors import NotConfirmed
from swarmlet.cli.stacks import data_marks, volume_export
from swarmlet.cli.stacks.data import compose_command
from swarmlet.cli.stacks.data_marks import DataMarks
from swarmlet.cli.stand_in import note_refusal, removed_by_script
from swarmlet.model.system_paths import is_within
from swarmlet.stack.compose.data_paths import DataPath, data_paths
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.local_mounts import plan_paths
from swarmlet.stack.compose.paths import Keeping, volume_name
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.project import Project


class LocalFiles:
    """Compares a project's mounted paths with their volumes. ``in_use`` are those in service."""

    def __init__(
        self, app: App, project: Project, facts: ComposeFacts, in_use: Collection[str]
    ) -> None:
        self._app = app
        self._facts = facts
        self._in_use = in_use
        self._plan = plan_paths(project.root, facts)
        self._paths = list(data_paths(self._plan, facts))
        self._marks = DataMarks(app, project.folder)
        self._compose = compose_command(facts.stack, project.folder)
        self._who = ", as an admin" if is_limited(app) else ""

    def compare(self) -> ComposeFacts:
        """Print the lines, and return the facts with the folders that must not be sent now.

        Raises NotConfirmed if ``--send`` would mix other files into a data folder.
        """
        withheld = {data.path for data in self._paths if self._withholds(data)}
        for data in self._paths:
            if data.path not in withheld:
                for line in (self._about_files(data), *self._about_volume(data)):
                    if line:
                        self._app.note(line)
        for line in self._unsent_parts():
            self._app.note(line)
        return replace(self._facts, paths=replace(self._facts.paths, withheld=withheld))

    def _withholds(self, data: DataPath) -> bool:
        """Whether a sent folder has new files that the volume has too, with other content.

        They are of a backup or of a local run. Sending adds the files that a volume lacks and keeps
        its own, and such a mix ruins a database.
        """
        if not (data.is_sent and data.earlier and data.has_volume):
            return False
        added = [file for file in data.local.files if file not in data.earlier.files]
        if not added or _is_from_git(data):
            return False
        clash = volume_export.first_clash(self._app, data.volume, data.path, added)
        if not clash:
            return False
        fact = f"{data.name} has another {clash} here than in {data.volume}"
        if data.earlier.keeping is Keeping.DATA:
            raise NotConfirmed(
                f"{fact}, and the two states must not be mixed",
                why="no service was changed",
                advice=f"to keep the cluster's data: leave out --send; {self._restore(data.name)}",
            )
        self._app.warn(
            f"{fact}, so none of its files is sent; to send the others, remove that one here; "
            f"{self._restore(data.name)}"
        )
        return True

    def _about_files(self, data: DataPath) -> str:
        if not data.has_volume or data.path in self._facts.paths.no_send:
            return ""
        if not data.local.found.has_files:
            return self._about_absence(data)
        if data.is_sent:
            return self._about_changed_file(data)
        if self._is_copy(data.path, data.volume):
            return ""
        line = self._unsent(data.name, data.name)
        if data.local.is_written:
            return line
        return f"{line}; to deploy them with each release, copy them into the image"

    def _about_absence(self, data: DataPath) -> str:
        # Nobody starts anew under a running service.
        if data.earlier is None or data.volume in self._in_use:
            return ""
        line = (
            f"{data.name} keeps its data in the cluster; "
            f"to start anew{self._who}: "
            f"{self._compose} down && swarmlet volume rm {data.volume} --yes"
        )
        real = os.path.realpath(data.path)
        if any(is_within(real, removed) for removed in removed_by_script()):
            note_refusal(f"rm: {line}")
            return line
        # The rewrite speaks of a sent folder, and one that still has its note was not emptied.
        return "" if data.is_sent or data_marks.has_note(data.path) else line

    def _about_changed_file(self, data: DataPath) -> str:
        """A line if a stopped service's file may have been restored here, to no effect."""
        if data.earlier is None or data.volume in self._in_use or _is_from_git(data):
            return ""
        clash = volume_export.first_clash(self._app, data.volume, data.path, data.local.files)
        if not clash:
            return ""
        return (
            f"{data.name}: {clash} is not sent if a service has changed it; "
            f"{self._restore(data.name)}"
        )

    def _about_volume(self, data: DataPath) -> Iterator[str]:
        """Yield lines, in the first deployment that has them, if a mount gets unexpected data."""
        facts = self._facts
        if data.earlier is None and (other := self._other_spelling(data)):
            yield f"{other} and {data.name} share files by a link here, but not in the cluster"
        if not (data.earlier and data.has_volume):
            return
        users = {fit_service_name(facts.stack, use.partition(":")[0]) for use in data.uses}
        former = {
            f"{name}:{target}": name
            for name, mounts in facts.last_mounts.items()
            for target, storage in mounts.by_target.items()
            if storage.source == data.volume
        }
        if former and users.isdisjoint(former.values()) and facts.applied(data.uses):
            yield f"{data.name} has the data of {', '.join(sorted(former))}, in {data.volume}"

    def _other_spelling(self, data: DataPath) -> str:
        """Another mounted path that leads into the same folder by a link."""
        real = os.path.realpath(data.path)
        for path, local in self._facts.paths.mounted.items():
            is_nested = is_within(path, data.path) or is_within(data.path, path)
            is_link = os.path.realpath(path) != path
            if is_link and not is_nested and is_within(os.path.realpath(path), real):
                return local.name
        return ""

    def _unsent_parts(self) -> Iterator[str]:
        """Yield a line for local files in a part of a data folder.

        ``./data/db`` stays in the volume of ``./data``, even when nobody mounts the whole.
        """
        mounted = self._facts.paths.mounted
        for path, local in mounted.items():
            holder = self._plan.holder(path)
            if holder is None or holder.path in mounted or not local.found.has_files:
                continue
            volume = volume_name(self._facts.stack, holder.name)
            if holder.record.keeping is Keeping.DATA and not self._is_copy(holder.path, volume):
                yield self._unsent(local.name, holder.name)

    def _is_copy(self, path: str, volume: str) -> bool:
        """Whether the files here have come from the volume, or are in it already."""
        if self._marks.is_untouched_copy(path, volume):
            return True
        return bool(volume_export.has_same_files(self._app, volume, path))

    def _unsent(self, name: str, whole: str) -> str:
        volume = volume_name(self._facts.stack, whole)
        return (
            f"{name}: the files here are not sent, and services use the data in {volume}; "
            f"{self._restore(whole)}"
        )

    def _restore(self, name: str) -> str:
        command = f"{self._compose} restore {shlex.quote(name)}"
        return f"to replace all data with the files here{self._who}: {command}"


def _is_from_git(data: DataPath) -> bool:
    """Whether all files came with the checkout, and so are no backup that somebody has unpacked."""
    tracked = (git.ask_git(data.path, "ls-files", "-z") or "").split("\0")
    return bool(data.local.files) and set(data.local.files) <= set(tracked)
