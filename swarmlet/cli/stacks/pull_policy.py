"""Lets ``pull_policy: never`` hold in a stack file that is not read as Compose does."""

from swarmlet.cli.app import App
from swarmlet.cli.common.older_managers import manager_lacks
from swarmlet.model.basic_labels import NEVER, PULL
from swarmlet.stack.compose.nodes import map_entries, node_at, with_label, without_keys
from swarmlet.stack.load import YamlNode
from swarmlet.stack.problems import Diagnostics
from swarmlet.stack.project import Project
from swarmlet.stack.schema import validate_schema


def with_pull_labels(app: App, project: Project, *, asks_cluster: bool) -> Project:
    """Turn each ``pull_policy: never`` into its label. A key that stays gets a warning later."""
    if not any(map(_is_never_pulled, node_at(project.root, "services").fields.values())):
        return project
    findings = Diagnostics()
    validate_schema(project.root, findings)
    if findings.problems:
        return project  # the label could replace a mistake, which would then not be reported
    if asks_cluster and manager_lacks(app, PULL):
        return project  # it would refuse the label to a deployer, whose file it has accepted so far
    return project._replace(root=map_entries(project.root, "services", _labelled))


def _is_never_pulled(service: YamlNode) -> bool:
    return node_at(service, "pull_policy").text == NEVER


def _labelled(_name: str, service: YamlNode) -> YamlNode:
    if not _is_never_pulled(service):
        return service
    return without_keys(with_label(service, ("deploy", "labels"), PULL.name, NEVER), "pull_policy")
