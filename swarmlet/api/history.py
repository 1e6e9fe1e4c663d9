"""``/swarmlet/services/{id}/history``: who changed a service, when, and what."""

from collections.abc import Iterator

from swarmlet.api import shapes
from swarmlet.api.calls import ApiCall, ApiResponse, Json
from swarmlet.api.freshness import fresh_view
from swarmlet.errors import NotFound
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.spec_diff import FieldDiff, comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.history import SpecChange, spec_changes
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView


async def service_history(call: ApiCall) -> ApiResponse:
    """``GET /swarmlet/services/{id}/history``: the latest change first."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    return ApiResponse([_shape(step, view) for step in spec_changes(view, service)])


def _shape(step: SpecChange, view: StoreView) -> Json:
    """``Differences`` is null where a spec on either side is not kept any more."""
    revision = step.revision
    changes = _differences(step)
    return {
        "Version": {"Index": revision.version},
        "At": shapes.rfc3339(revision.at),
        "Action": "create" if step.created else "rollback" if revision.reason else "update",
        "Reason": revision.reason,
        "Author": None if revision.author == THE_CLUSTER else _author(revision.author, view),
        "Differences": None
        if changes is None
        else [_difference(difference) for difference in changes],
    }


def _author(author: Author, view: StoreView) -> Json:
    node = view.node(author.node_id)
    return {
        "User": author.user,
        "Login": author.login,
        "Client": author.client,
        "Address": author.address,
        "Program": author.program,
        "NodeID": author.node_id,
        "Node": node.hostname if node else "",
    }


def _differences(step: SpecChange) -> Iterator[FieldDiff] | None:
    if step.after is None or (step.before is None and not step.created):
        return None
    before = comparable(shapes.service_spec_to_json(step.before)) if step.before else None
    return diff_specs(before, comparable(shapes.service_spec_to_json(step.after)))


def _difference(difference: FieldDiff) -> Json:
    return {"Path": difference.path, "Before": difference.before, "After": difference.after}


def spec_at_version(view: StoreView, service: Service, version: int) -> ServiceSpec:
    """The spec that a service had from a version on. Raises NotFound."""
    for step in spec_changes(view, service):
        if step.revision.version == version and step.after is not None:
            return step.after
    raise NotFound(
        f"version {version} of service {service.spec.name} is not known",
        advice=f"swarmlet service history {service.spec.name} lists the known versions",
    )
