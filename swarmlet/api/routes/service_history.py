"""``/swarmlet/services/{id}/history``: who changed a service, when, and what."""

from collections.abc import Iterator
from typing import Final
from urllib.parse import unquote

from msgspec.structs import replace

from swarmlet.api import streaming
from swarmlet.api.core import shapes
from swarmlet.api.core.json_stream import Fragments, json_array, json_struct
from swarmlet.api.handler import ApiCall, ApiResponse, fresh_view
from swarmlet.api.local_user import identify_local_user
from swarmlet.errors import NotFound
from swarmlet.model.api.service_history import (
    AuthorReport,
    RevisionNumber,
    ServiceRevision,
    person_name,
)
from swarmlet.model.api_routes import Nothing
from swarmlet.model.objects import THE_CLUSTER, Author, Service
from swarmlet.model.spec_diff import FieldDiff, comparable, diff_specs
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.history import SpecChange, spec_changes
from swarmlet.state.lookup import find_service
from swarmlet.state.store import StoreView


async def service_history(call: ApiCall, _: Nothing) -> ApiResponse:
    """``GET /swarmlet/services/{id}/history``: the changes of a service, the latest first."""
    view = await fresh_view(call)
    service = find_service(view, call.params["id"])
    return await streaming.respond_json(call, _history(list(spec_changes(view, service)), view))


def _history(spec_history: list[SpecChange], view: StoreView) -> Fragments:
    """Encode a history in time slices: a spec may have tens of thousands of changed labels."""
    yield b"["
    for number, change in enumerate(spec_history):
        yield b"," if number else None
        yield from _encode_change(change, view)
    yield b"]"


def _action(change: SpecChange) -> str:
    if change.created:
        return "create"
    return "rollback" if change.revision.reason else "update"


def _encode_change(change: SpecChange, view: StoreView) -> Fragments:
    revision = change.revision
    entry = ServiceRevision(
        version=RevisionNumber(revision.version),
        at=shapes.rfc3339(revision.at),
        action=_action(change),
        reason=revision.reason,
        by_hand=revision.by_hand,
        author=report_author(revision.author, view),
        differences=None,
    )
    differences = _differences(change)
    return json_struct(entry, differences=None if differences is None else json_array(differences))


def report_author(author: Author, view: StoreView) -> AuthorReport | None:
    """The author of a change as replies have it; None if the cluster made the change itself."""
    if author == THE_CLUSTER:
        return None
    node = view.node(author.node_id)
    return AuthorReport(
        user=author.user,
        login=author.login,
        person=author.person,
        client=author.client,
        address=author.address,
        program=author.program,
        node_id=author.node_id,
        node=node.hostname if node else "",
    )


def _differences(change: SpecChange) -> Iterator[FieldDiff] | None:
    if change.after is None or (change.before is None and not change.created):
        return None
    return spec_differences(change.before, change.after)


def spec_differences(before: ServiceSpec | None, after: ServiceSpec) -> Iterator[FieldDiff]:
    """The fields in which two specs differ, with the API's field names."""
    old = comparable(shapes.service_spec_to_json(before)) if before else None
    return diff_specs(old, comparable(shapes.service_spec_to_json(after)))


def spec_at_version(view: StoreView, service: Service, version: int) -> ServiceSpec:
    """The spec that a service had from a version on. Raises NotFound."""
    for change in spec_changes(view, service):
        if change.revision.version == version and change.after is not None:
            return change.after
    raise NotFound(
        f"version {version} of service {service.spec.name} is not known",
        advice=f"swarmlet service history {service.spec.name} lists the known versions",
    )


# The author of a change is informational only: any user of the socket is root on this machine.

# The most characters kept of a User-Agent. Browsers send about 120, Docker's clients 40.
_PROGRAM_CHARS: Final = 120


async def identify_author(call: ApiCall) -> Author:
    """Identify the user or client, and the program, that sent a request."""
    program = call.exchange.request.header(b"user-agent")[:_PROGRAM_CHARS]
    author = await _identify_caller(call)
    person = person_name(unquote(call.exchange.request.header(b"swarmlet-person")))
    if person not in {author.user, author.login, author.client}:
        author = replace(author, person=person)
    return replace(author, program=program, node_id=call.backend.local_state().node_id)


async def _identify_caller(call: ApiCall) -> Author:
    if call.caller.name:
        return Author(client=call.caller.name, address=call.caller.address)
    user, login, process = await identify_local_user(call.exchange.connection)
    return Author(user=user, login=login, process=process)
