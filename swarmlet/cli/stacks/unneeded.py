"""Lets a command for some services go on although the files of other services are missing."""

import json
from collections.abc import Collection, Sequence

from swarmlet.stack.compose.nodes import node_at
from swarmlet.stack.compose.paths import is_path_volume
from swarmlet.stack.compose.renaming import fit_service_name
from swarmlet.stack.plan import Stack
from swarmlet.stack.problems import Diagnostic
from swarmlet.stack.project import Project
from swarmlet.stack.resources import StackFileObject


def forgive_env_files(project: Project, stack: str, only: Collection[str] | None) -> None:
    """Drop the problems with other services' ``env_file``s, which a one-off may yet generate."""
    if only is None:
        return
    names = node_at(project.root, "services").fields
    others = (name for name in names if fit_service_name(stack, name) not in only)
    places = tuple(f"services.{name}.env_file" for name in others)
    problems = project.findings.problems
    problems[:] = [problem for problem in problems if not problem.path.startswith(places)]


def unreadable_files(
    stack: Stack, problems: Sequence[Diagnostic], name: str, only: Collection[str] | None
) -> list[StackFileObject]:
    """The secrets and configs with ``problems`` that none of the chosen services names."""
    if only is None:
        return []
    chosen = [spec for spec in stack.services if spec["Name"].removeprefix(f"{name}_") in only]
    if len(chosen) == len(stack.services):
        return []
    mentions = json.dumps(chosen)  # labels name secrets too, as for routes and backups
    places = {problem.path for problem in problems}
    return [
        file
        for file in stack.files
        if file.origin and file.origin.path in places and file.name not in mentions
        if not is_path_volume(file.name)  # the stack would remember that path as sent
    ]
