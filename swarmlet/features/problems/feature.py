"""``/swarmlet/problems`` and ``/swarmlet/risks``: what is broken, and what is unprotected."""

from typing import Final

import msgspec
from msgspec.structs import replace

from swarmlet.api.core.shapes import rfc3339
from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import routes, typed_route
from swarmlet.control.problems.risks import find_risks
from swarmlet.errors import Unavailable
from swarmlet.features.base import Feature
from swarmlet.features.problems.anonymous_files import AnonymousFileFinder, list_anonymous_files
from swarmlet.features.problems.loose_journals import LooseJournalFinder, list_loose_journals
from swarmlet.features.problems.metrics import ProblemMetrics
from swarmlet.features.problems.node import ProblemFinder
from swarmlet.model import causes
from swarmlet.model.api.anonymous_files import (
    LIST_ANONYMOUS,
    LIST_JOURNALS,
    AnonymousQuery,
    JournalQuery,
)
from swarmlet.model.api.problems import LIST_PROBLEMS, ApiProblem
from swarmlet.model.api.risks import LIST_RISKS
from swarmlet.model.api_routes import Nothing
from swarmlet.model.json_types import Json
from swarmlet.model.objects import NodeCause
from swarmlet.model.problem_groups import group_problems
from swarmlet.model.problems import ClusterProblem, ProblemKind
from swarmlet.model.risks import Risk
from swarmlet.runtime.pacing import run_steps
from swarmlet.state.store import StoreView


def problem_to_json(problem: ClusterProblem) -> Json:
    """A problem as JSON for a notification, which names the causes without ``CausedBy``."""
    fields = msgspec.to_builtins(_described(problem))
    return {name: value for name, value in fields.items() if name != "CausedBy"}


def _described(problem: ClusterProblem) -> ApiProblem:
    return ApiProblem(
        id=problem.id,
        kind=problem.kind,
        object=problem.object,
        stack=problem.stack,
        service=problem.service,
        since=rfc3339(problem.since) if problem.since else None,
        title=problem.title,
        reason=problem.reason,
        severity=problem.severity.name.lower(),
        advice=problem.advice,
    )


async def list_problems(call: ApiCall, _: Nothing) -> list[ApiProblem]:
    """The cluster's present problems, regardless of silences."""
    await fresh_view(call)
    finder = call.backend.part(ProblemFinder)
    if not call.stale_reasons and not await finder.refresh():
        reason = "the leader has not reported on disks, managers and routes"
        call.stale_reasons.append(Unavailable(reason))
    view = call.backend.view()
    groups = group_problems(await finder.find(view))
    problems = (problem for group in groups for problem in group.members)
    return [_list_entry(view, problem) for problem in problems]


def _list_entry(view: StoreView, problem: ClusterProblem) -> ApiProblem:
    node_cause = _node_cause(view, problem) or ""
    return replace(_described(problem), caused_by=problem.caused_by, node_cause=node_cause)


def _node_cause(view: StoreView, problem: ClusterProblem) -> NodeCause | None:
    """The cause in the status of a node that is listed as down, or as an unreachable manager."""
    if problem.kind not in {ProblemKind.NODE_DOWN, ProblemKind.MANAGER_UNREACHABLE}:
        return None
    node = view.node(problem.node_ids[0]) if problem.node_ids else None
    return causes.of_node(node.status) if node else None


async def list_risks(call: ApiCall, _: Nothing) -> list[Risk]:
    """The protection that the cluster lacks, also if that is accepted."""
    await fresh_view(call)
    anonymous = (await list_anonymous_files(call, AnonymousQuery())).found
    journals = await list_loose_journals(call, JournalQuery())
    view = call.unfiltered.view()
    return await run_steps(find_risks(view, call.caller, call.backend.now(), anonymous, journals))


ROUTES: Final = routes(
    typed_route(LIST_PROBLEMS, list_problems),
    typed_route(LIST_RISKS, list_risks),
)

PROBLEMS: Final = Feature(
    routes=(
        *ROUTES,
        typed_route(LIST_ANONYMOUS, list_anonymous_files),
        typed_route(LIST_JOURNALS, list_loose_journals),
    ),
    parts=(ProblemFinder, ProblemMetrics, AnonymousFileFinder, LooseJournalFinder),
)
