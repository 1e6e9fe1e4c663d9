"""``/swarmlet/work``: lists long-running operations, such as deployments and backups."""

from collections.abc import Iterator
from typing import Final

from swarmlet.api.handler import ApiCall, fresh_view
from swarmlet.api.routing import typed_route
from swarmlet.control.work.listing import find_work, named_work, present_work
from swarmlet.features.base import Feature
from swarmlet.model.api.work import LIST_WORK, Work, WorkList, WorkQuery
from swarmlet.runtime.pacing import run_steps


async def list_work(call: ApiCall, query: WorkQuery) -> WorkList:
    """List the operations that are in progress, have stopped halfway or have just ended."""
    view = await fresh_view(call)
    # A manager without a quorum would say for ever that work runs, or give an earlier outcome.
    for reason in filter(None, (call.backend.stale_reason(), *call.stale_reasons)):
        raise reason
    now = call.backend.now()

    def steps() -> Iterator[Work | None]:
        yield from (yield from find_work(view, now, with_past=bool(query.name)))

    found = await run_steps(steps())
    return WorkList(
        tuple(named_work(found, query.name) if query.name else present_work(view, found, now))
    )


WORK: Final = Feature(routes=(typed_route(LIST_WORK, list_work),))
