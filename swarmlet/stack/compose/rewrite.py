"""The steps that turn a Compose file into an ordinary stack file (docs/design/compose.md)."""

from collections.abc import Callable
from typing import Final

from swarmlet.stack.compose import (
    engine_socket,
    file_secrets,
    hooks,
    host_folders,
    host_peers,
    keys,
    local_mounts,
    memory,
    names,
    networks,
    renaming,
    restarts,
    unnamed_volumes,
    volume_policy,
)
from swarmlet.stack.compose.facts import ComposeFacts, Rewriting
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics, StackError
from swarmlet.stack.project import Project
from swarmlet.stack.schema import validate_schema

RewriteStep = Callable[[YamlNode, Rewriting], YamlNode]

#: Each step gets the tree that the one before it returned.
STEPS: Final[tuple[RewriteStep, ...]] = (
    # One line for each concern.
    renaming.rename_services,
    renaming.rename_networks,
    keys.translate_keys,
    hooks.translate_hooks,
    networks.translate_modes,
    networks.translate_networks,
    networks.translate_attachments,
    networks.open_to_containers,
    unnamed_volumes.name_volumes,
    local_mounts.rewrite_local_mounts,
    file_secrets.pack_file_secrets,
    host_folders.anchor_host_folders,
    host_peers.gather_at_host,
    names.add_aliases,
    names.translate_links,
    restarts.translate_restarts,
    restarts.spare_unhealthy_tasks,
    engine_socket.gather_at_socket,
    volume_policy.write_policies,
    keys.join_domain_names,
    memory.mark_services,
)


def require_well_formed(project: Project) -> None:
    """Check a Compose file's form, and give its values their types. Raises StackError.

    After this, neither a step nor the search for facts meets a node of the wrong shape.
    """
    # The warnings are dropped: the rewritten file is checked again, and may not deserve them.
    findings = Diagnostics(problems=project.findings.problems)
    validate_schema(project.root, findings, as_compose=True)
    if findings.problems:
        raise StackError(project.findings.problems_with_warnings)


def rewrite_project(project: Project, facts: ComposeFacts) -> tuple[Project, list[str]]:
    """The ordinary stack for a well-formed Compose file, and the lines that say what was decided.

    Errors are added to the project's findings, so that they are reported with those of the result.
    """
    findings = project.findings
    outdated = {id(each) for each in project.path_warnings}
    findings.warnings = [each for each in findings.warnings if id(each) not in outdated]
    rewriting = Rewriting(facts, findings)
    root = project.root
    for step in STEPS:
        root = step(root, rewriting)
    return project._replace(root=root), rewriting.decisions
