"""Finds the access restrictions that a change loosens, also those of related services."""

from collections.abc import Sequence

from swarmlet.model.loosening import Loosening
from swarmlet.model.objects import Service
from swarmlet.model.service_guards import loosened_guards, names_at_stake
from swarmlet.model.sidecars import main_name
from swarmlet.model.specs import ServiceSpec
from swarmlet.state.store import StoreView


def loosened_in(
    view: StoreView, before: Sequence[ServiceSpec], after: Sequence[ServiceSpec]
) -> list[Loosening]:
    """The access restrictions that are loosened when the specs ``after`` replace ``before``.

    ``view`` must be the caller's own, or the answer would show the paths of other stacks.
    """
    around = neighbours(view, [*before, *after])
    return loosened_guards(before, after, (service.spec for service in around))


def neighbours(view: StoreView, specs: Sequence[ServiceSpec]) -> list[Service]:
    """The main services of these specs, and the services with routes for their host names."""
    names = names_at_stake(specs)
    owners = {owner for name in names for owner, _ in view.routes.of_host(name).values()}
    mains = (view.service_by_name(main_name(spec)) for spec in specs)
    return list(filter(None, (*map(view.service, sorted(owners)), *mains)))
