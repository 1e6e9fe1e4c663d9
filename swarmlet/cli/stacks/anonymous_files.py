"""Refuses to replace the files that a container has in an anonymous volume with an empty one."""

from collections.abc import Collection

from swarmlet.cli.app import App
from swarmlet.cli.common.services import get_service
from swarmlet.client.typed import ask_if_supported
from swarmlet.errors import FailedPrecondition
from swarmlet.model.api.anonymous_files import LIST_ANONYMOUS, AnonymousQuery
from swarmlet.model.stack_dialect import service_command


def require_none(app: App, services: Collection[str], *, only_restarts: bool = False) -> None:
    """Refuse to replace containers that have files in anonymous volumes.

    Compose would hand those volumes on to the new containers, but the cluster does not. With
    ``only_restarts``, the manager leaves out the containers that will be kept.
    """
    if not services:
        return
    query = AnonymousQuery(",".join(services), lost_at_restart=only_restarts)
    report = ask_if_supported(app.client, LIST_ANONYMOUS, query)
    if report is None:
        return  # the check by the image's declaration remains
    if report.silent_nodes:
        raise FailedPrecondition(
            f"node {report.silent_nodes[0]} does not tell whether its containers have files that "
            "their successors would not find; nothing was deployed",
            advice="try again when it answers, or when swarmlet node ls shows it as down",
        )
    if not report.found:
        return
    name = report.found[0].service
    removal = service_command(get_service(app, name).spec, "rm")
    own = {each.path: each.saving_command for each in report.found if each.service == name}
    raise FailedPrecondition(
        f"service {name} has files at {', '.join(own)} in no volume that the cluster keeps, and "
        "its next container would not find them; nothing was deployed",
        advice=f"save what you need with {' and '.join(own.values())}, then run "
        f"{removal}, deploy again, and copy it back",
    )
