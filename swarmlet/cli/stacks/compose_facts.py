"""Finds out what the rewrite of a Compose file must know: about this machine, and the cluster."""

from collections.abc import Mapping

from swarmlet.cli.app import App
from swarmlet.cli.common.api_objects import EditableService
from swarmlet.stack.compose.facts import ComposeFacts
from swarmlet.stack.project import Project


def gather_facts(
    _app: App, _project: Project, stack: str, existing: Mapping[str, EditableService] | None
) -> ComposeFacts:
    """The facts for a well-formed project. ``existing`` is None if no cluster may be asked."""
    deployed = {
        name.removeprefix(f"{stack}_"): service.details.spec
        for name, service in (existing or {}).items()
    }
    return ComposeFacts(stack, deployed)
