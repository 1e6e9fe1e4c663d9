"""Stops a deployment whose services would get other data than they would under Compose.

There, data is the folder itself. Here it is a volume, named after the project and the path.
"""

import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from swarmlet.cli import git
from swarmlet.cli.app import App
from swarmlet.cli.errors import BadValue, NotConfirmed
from swarmlet.cli.stacks import data_marks, packing, volume_export
from swarmlet.cli.stacks.absolute_paths import missing_on_nodes
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.data_advice import Advice, Doubt, FormerData
from swarmlet.cli.stacks.data_marks import DataMarks, Mark
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.services import EditableService
from swarmlet.model.system_paths import is_within
from swarmlet.runtime.plain_text import one_line
from swarmlet.stack.compose.data_paths import (
    DataPath,
    data_paths,
    former_names,
    is_of_other_application,
    may_exist,
    was_deployed_by_0_5,
)
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.compose.host_folders import is_node_folder
from swarmlet.stack.compose.local_mounts import plan_paths
from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.paths import Found, Keeping, absolute_mounts, volume_name
from swarmlet.stack.project import Project

#: PostgreSQL initializes no folder with a hidden entry, so a note would stop a local Compose.
_MUST_STAY_EMPTY: Final = re.compile("postgres|pgdata|pgsql")


def volumes_in_use(services: Mapping[str, EditableService]) -> set[str]:
    """The volumes of those services that are not stopped."""
    specs = (each.details.spec for each in services.values() if not each.details.stopped)
    return {mount.source for spec in specs for mount in spec.task_template.container.mounts}


class DataCheck:
    """Checks that each mounted path of a project gets the data that the user expects.

    It compares the paths with the stack's records, and with this machine's marker files.
    """

    def __init__(
        self,
        app: App,
        project: Project,
        facts: ComposeFacts,
        existing: Mapping[str, EditableService],
    ) -> None:
        self._app = app
        self._project = project
        self._facts = facts
        self._services = node_at(project.as_written or project.root, "services").fields
        self._plan = plan_paths(project.root, facts)
        self._paths = list(data_paths(self._plan, facts))
        self._in_use = volumes_in_use(existing)
        self._marks = DataMarks(app, project.folder)
        self._advice = Advice(facts.stack, project.folder)
        self._new_marks: dict[str, Mark] = {}
        self._is_name_given = False

    def require_meant_data(self, *, is_name_given: bool) -> None:
        """Raise NotConfirmed if a path may get other data than the user expects.

        The error has the choices for the first such path. Further ones get warnings.
        """
        self._is_name_given = is_name_given
        doubts = [*self._lost_to_node_folders(), *self._shared_with_others()]
        for data in self._paths:
            doubt = self._doubt_of_volume(data)
            if doubt and data.is_confirmed:
                self._app.warn(doubt.message)  # a script may always give the option
                doubt = None
            if doubt := doubt or self._doubt_of_files(data):
                doubts.append(doubt)
        self._warn_of_unsent_parts()
        if doubts:
            for other in doubts[1:]:
                self._warn(other)
            advice = "; ".join(doubts[0].choices)
            raise NotConfirmed(doubts[0].message, why="no service was changed", advice=advice)

    def _warn(self, doubt: Doubt) -> None:
        self._app.warn(one_line("; ".join([doubt.message, *doubt.choices])))

    def _own_mark(self, data: DataPath) -> Mark | None:
        mark = self._marks.find(data.path, data.volume)
        return None if mark is None or mark.is_copied else mark

    def _other_marks(self, data: DataPath) -> list[Mark]:
        """The local marker files which say that this folder's data is in another volume."""
        real = os.path.realpath(data.path)
        marks = self._marks.around(data.path)
        return [mark for mark in marks if mark.path == real and mark.volume != data.volume]

    # --- is it the right volume? ----------------------------------------------------------------

    def _doubt_of_volume(self, data: DataPath) -> Doubt | None:
        if data.is_prepared:
            return None
        if data.earlier is None and (other := self._other_spelling(data)):
            return self._advice.two_spellings(data, other)
        for former in self._former_data(data):
            if self._would_lose(data, former):
                return self._advice.other_volume(data, former)
        if self._marks.find(data.path, data.volume):
            return None
        if data.earlier and not data.is_sent and is_of_other_application(data):
            return self._advice.other_folder(data, ", ".join(data.earlier.uses))
        if data.has_volume and os.path.islink(data.path):  # noqa: PTH114 - it never raises
            for mark in self._marks.around(data.path):
                if mark.volume == data.volume and os.path.lexists(mark.path):
                    if os.path.realpath(mark.path) != os.path.realpath(data.path):
                        return self._advice.other_folder(data, mark.path)
        return None

    def _former_data(self, data: DataPath) -> Iterator[FormerData]:
        facts = self._facts
        for name in former_names(data.uses, facts, self._services, is_new=data.earlier is None):
            if name != data.name:
                was_sent = facts.paths.remembered[name].keeping is Keeping.SENT
                yield FormerData(facts.stack, name, volume_name(facts.stack, name), was_sent)
        # A project that has been deployed from this folder before has chosen its volume.
        was_here = self._marks.find(data.path, data.volume) or was_deployed_by_0_5(facts)
        if (data.earlier and was_here) or data.volume in self._in_use:
            return
        separate = []
        for mark in self._other_marks(data):
            if may_exist(mark.volume, facts):
                was_sent = bool(mark.sent) or data.local.found is Found.FILE
                former = FormerData(mark.stack, mark.name, mark.volume, was_sent)
                if self._is_separate_installation(data, mark):
                    separate.append(former)
                else:
                    yield former
        if separate:
            self._app.warn(self._advice.separate(data, separate[0]))

    def _is_separate_installation(self, data: DataPath, other: Mark) -> bool:
        """Whether a marker file belongs to a second stack from the same files, like staging."""
        if other.stack == self._facts.stack or other.name != data.name:
            return False
        is_unmoved = other.written_at == other.path
        if is_unmoved and self._is_name_given and other.is_name_given:
            return True  # a pipeline names a stack for each run, and has removed the last one
        is_same_project = is_unmoved and is_within(data.path, self._project.folder)
        is_deployed = bool(editable_services(self._app, other.stack))
        return is_deployed and (is_same_project or self._is_name_given)

    def _would_lose(self, data: DataPath, former: FormerData) -> bool:
        """Whether a path would lose data by no longer using its former volume.

        A folder of settings may be renamed freely, if no service has written to it.
        """
        # A fetched database must not become a sent folder, whose old files would keep returning.
        if not (data.is_sent and former.was_sent):
            return True
        was_at = data.path
        if former.stack == self._facts.stack:
            was_at = self._facts.paths.path_named(former.name)
        try:
            return all(
                volume_export.files_if_all_here(self._app, former.volume, path) is None
                for path in {data.path, was_at}
            )
        except SwarmletError:
            return True

    def _other_spelling(self, data: DataPath) -> str:
        """Another mounted path that leads into the same folder by a link."""
        real = os.path.realpath(data.path)
        for path, local in self._facts.paths.mounted.items():
            is_nested = is_within(path, data.path) or is_within(data.path, path)
            if not is_nested and is_within(os.path.realpath(path), real):
                return local.name
        return ""

    def _shared_with_others(self) -> Iterator[Doubt]:
        """Yield a message for each new mount that overlaps another project's data folder.

        Such a mount would be empty.
        """
        facts = self._facts
        for path, local in facts.paths.mounted.items():
            is_decided = local.name in facts.paths.remembered or path in facts.paths.no_send
            is_deployed = any(use.partition(":")[0] in facts.deployed for use in local.uses)
            if is_decided or is_deployed or local.found.has_files:
                continue
            real = os.path.realpath(path)
            own = {os.path.realpath(data.path) for data in self._paths}
            for mark in self._marks.around(path):
                overlaps = is_within(real, mark.path) or is_within(mark.path, real)
                is_foreign = mark.stack != facts.stack and mark.path not in own
                if overlaps and is_foreign and may_exist(mark.volume, facts):
                    former = FormerData(mark.stack, mark.name, mark.volume)
                    yield self._advice.shared(local.name, former)

    def _lost_to_node_folders(self) -> Iterator[Doubt]:
        facts = self._facts
        names = {
            path: name
            for path, mount in absolute_mounts(self._project).items()
            if path not in facts.paths.mounted and not is_node_folder(path, facts)
            for name in former_names(mount.uses, facts, self._services, is_new=False)
        }
        for path in missing_on_nodes(self._app, names):
            yield self._advice.node_folder(path, names[path])

    # --- has somebody changed the folder here, to change the data? ------------------------------

    def _doubt_of_files(self, data: DataPath) -> Doubt | None:
        mark = self._own_mark(data)
        new = self._marks.new(
            data.path, stack=self._facts.stack, name=data.name, volume=data.volume
        )
        has_files = data.local.found.has_files
        is_unchanged = mark is not None and mark.files == new.files
        # A fetch may replace only files that an earlier fetch or a restore has shown to be a copy.
        is_vouched_for = (
            mark is not None and is_unchanged and not (mark.has_own_files or data.is_sent)
        )
        new = replace(new, has_own_files=has_files and not is_vouched_for)
        new = replace(new, is_name_given=self._is_name_given)
        if data.is_sent:
            new = replace(new, sent=data_marks.sent_files(data.path, data.local.files))
        self._new_marks[data.path] = new

        if data.earlier is None or data.path in self._facts.paths.no_send:
            return None
        if not has_files:
            return self._doubt_of_absence(data, mark)
        if data.is_sent:
            is_sent_as_before = data.earlier.keeping is Keeping.SENT
            if is_unchanged and is_sent_as_before:
                return None
            return self._doubt_of_sending(data) or self._doubt_of_overwritten(data, mark)
        if is_unchanged and (data.has_volume or new.has_own_files):
            return None
        return self._doubt_of_unsent(data, mark)

    def _warn_of_unsent_parts(self) -> None:
        """Warn of changed local files in a part of a data folder, which are not sent.

        ``./data/db`` stays in the volume of ``./data``, even when nobody mounts the whole.
        """
        mounted = self._facts.paths.mounted
        for path, local in mounted.items():
            holder = self._plan.holder(path)
            if holder is None or holder.path in mounted or not local.found.has_files:
                continue
            if holder.record.keeping is Keeping.DATA:
                mark = self._marks.find(holder.path, volume_name(self._facts.stack, holder.name))
                if mark is None or mark.files != data_marks.fingerprint(holder.path):
                    self._app.warn(self._advice.unsent_part(local.name, holder.name))

    def _doubt_of_absence(self, data: DataPath, mark: Mark | None) -> Doubt | None:
        if not data.has_volume or data.is_confirmed:
            return None
        is_running = data.volume in self._in_use
        # Nobody starts anew under a running service; an empty folder was just tidied away then.
        if mark and not is_running and self._was_emptied(data, mark):
            return self._advice.removed(data)
        # Only notes: the removal of a folder that never was here cannot be seen, and a fresh
        # clone cannot be told from a second installation.
        if not data.is_sent and mark is None:
            self._app.note(self._advice.joined(data))
        elif not data.is_sent and not self._facts.deployed:
            self._app.note(self._advice.kept(data))
        return None

    def _was_emptied(self, data: DataPath, mark: Mark) -> bool:
        if data.local.found is Found.MISSING:
            return mark.existed
        return mark.had_files or (mark.has_note and not data_marks.has_note(data.path))

    def _doubt_of_sending(self, data: DataPath) -> Doubt | None:
        """A message if new local files clash with other content in the volume; else None.

        Sending adds the files that a volume lacks and keeps its own, which ruins an unpacked
        backup.
        """
        assert data.earlier is not None
        added = [file for file in data.local.files if file not in data.earlier.files]
        if not (added and data.has_volume) or _is_from_git(data):
            return None
        clash = volume_export.first_clash(self._app, data.volume, data.path, added)
        return self._advice.other_files(data, clash=clash) if clash else None

    def _doubt_of_overwritten(self, data: DataPath, mark: Mark | None) -> Doubt | None:
        """A message if rewritten local files were also changed in the volume; else None.

        They may be an unpacked backup, and the service's version would stay in its place.
        """
        if mark is None or data.is_confirmed or data.volume in self._in_use:
            return None
        now = self._new_marks[data.path].sent
        harmless = {
            name: (before.checksum, now[name].checksum)
            for name, before in mark.sent.items()
            if now.get(name, before) != before
        }
        if not harmless or _is_from_git(data):
            return None
        clash = volume_export.first_clash(self._app, data.volume, data.path, harmless, harmless)
        # The other version may also be one that a colleague has sent.
        return self._advice.other_files(data, clash=clash, may_send=True) if clash else None

    def _doubt_of_unsent(self, data: DataPath, mark: Mark | None) -> Doubt | None:
        is_same = volume_export.has_same_files(self._app, data.volume, data.path)
        if is_same:  # else it would ask for an upload that somebody has just made
            self._new_marks[data.path] = replace(self._new_marks[data.path], has_own_files=False)
            return None
        if is_same is False and not data.local.is_written:
            return self._advice.other_files(data)
        # Files that have lain here since an upload must not keep a nightly stop from its start.
        is_read_only = not os.access(self._project.folder, os.W_OK)
        if mark is None and (was_deployed_by_0_5(self._facts) or is_read_only):
            self._warn(self._advice.other_files(data))
            return None
        is_watched = mark is not None and not mark.has_own_files
        looks_like_restore = data.volume not in self._in_use and not _is_from_git(data)
        if is_watched or looks_like_restore:
            return self._advice.other_files(data, may_send=self._may_send(data, mark))
        # A clone's own files, or those of a developer's local runs, must not stop each deployment.
        self._warn(self._advice.other_files(data))
        self._new_marks[data.path] = replace(
            self._new_marks[data.path], files="", has_own_files=True
        )
        return None

    def _may_send(self, data: DataPath, mark: Mark | None) -> bool:
        """Whether ``--send`` would work, and the local files do not look like a backup."""
        if mark and (mark.had_files or (mark.has_note and not data_marks.has_note(data.path))):
            return False
        try:
            packing.pack_path(data.path, (), is_placed=True)
        except BadValue:
            return False
        return not volume_export.first_clash(self._app, data.volume, data.path, data.local.files)

    # --- what stays on this machine -------------------------------------------------------------

    def leave_marks(self) -> None:
        """Write a local marker file for each mounted path's volume, before a deployment."""
        for data in self._paths:
            if data.is_prepared:
                # The former volumes are outdated from now on, so a return to them must be asked.
                others = self._other_marks(data)
                data_marks.forget(m for m in others if not editable_services(self._app, m.stack))
            mark = self._new_marks[data.path]
            if data.local.is_written and not (data.is_sent or mark.has_own_files):
                self._leave_note(data)
            self._marks.write(mark)

    def _leave_note(self, data: DataPath) -> None:
        """Put a notice file into a data folder, which says that its data is in the cluster.

        A missing folder is not created for it, since its absence makes ``tar`` fail even for root.
        """
        path = Path(data.path)
        if not data.local.found.has_files and _MUST_STAY_EMPTY.search(" ".join(data.uses)):
            path = path.parent
        folder = data_marks.nearest_folder(path)
        is_own = folder == Path(data.path) or folder.is_relative_to(self._project.folder)
        if is_own and not Path(self._project.folder).is_relative_to(folder):
            data_marks.leave_note(folder, is_readable=self._is_copied_as_source(folder))

    def _is_copied_as_source(self, folder: Path) -> bool:
        """Whether a build or a CI job may copy this folder, and fail on an unreadable file."""
        if os.environ.get("CI"):
            return True
        has_build = any("build" in service.fields for service in self._services.values())
        return has_build or any(os.path.lexists(each / "Dockerfile") for each in folder.parents)


def _is_from_git(data: DataPath) -> bool:
    """Whether all files came with the checkout, and so are no backup that somebody has unpacked."""
    tracked = (git.ask_git(data.path, "ls-files", "-z") or "").split("\0")
    return bool(data.local.files) and set(data.local.files) <= set(tracked)
