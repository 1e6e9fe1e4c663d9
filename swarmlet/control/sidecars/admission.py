"""The checks of a sidecar's or a main service's spec that need the cluster's state."""

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from swarmlet.control.sidecars.status import missing_main
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.model import capabilities
from swarmlet.model.notices import NoticeCause, SpecNotice
from swarmlet.model.objects import Service
from swarmlet.model.paths import name_some
from swarmlet.model.sidecars import (
    GROUP,
    OF,
    change_warning,
    is_sidecar,
    main_name,
    release_problem,
)
from swarmlet.model.specs import ServiceSpec, stack_of
from swarmlet.state.access import grants_of
from swarmlet.state.lookup import older_node_names
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.store import StoreView

#: The specs that the services of a stack have after its rollback, by name; None for a removed one.
Planned = Mapping[str, ServiceSpec | None]


def without_default_network(spec: ServiceSpec) -> ServiceSpec:
    """A sidecar's spec without the network that Docker's client gives each service of a stack."""
    targets = [network.target for network in spec.effective_networks]
    if not is_sidecar(spec) or targets != [f"{stack_of(spec)}_default"]:
        return spec
    return replace(spec, networks=(), task_template=replace(spec.task_template, networks=()))


def in_same_group(spec: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
    """A sidecar's new spec with the labels of its group, if the client has left them out."""
    if is_sidecar(spec) or not is_sidecar(old):
        return spec
    kept = {x.name: old.labels[x.name] for x in GROUP.labels if x.name in old.labels}
    return replace(spec, labels=kept | spec.labels | {OF.name: main_name(old)})


def require_possible(
    view: StoreView, spec: ServiceSpec, old: Service | None, planned: Planned
) -> None:
    """Raise InvalidInput or FailedPrecondition if a service cannot be in its group."""

    def afterwards(name: str) -> ServiceSpec | None:
        service = view.service_by_name(name)
        return planned.get(name, service.spec if service else None)

    def remaining(sidecars: Iterable[Service]) -> list[ServiceSpec]:
        specs = (afterwards(s.spec.name) for s in sidecars if s.spec.name != spec.name)
        return [other for other in specs if other and main_name(other) == spec.name]

    if not is_sidecar(spec):
        present = sidecars_of(view, Service(id="", spec=spec))
        # A stack's rollback removes a sidecar only after its main service has changed.
        _require_off_host(view, spec, [sidecar.spec for sidecar in present])
        _require_releasable(spec, remaining(present))
        return
    if old is None or not is_sidecar(old.spec):
        _require_new_nodes(view, spec)
    else:
        _require_no_scaling(view, old, spec)
    main = afterwards(main_name(spec))
    _require_no_chain(spec, main, remaining(view.sidecars_naming(spec.name)))
    if main is not None:
        _require_off_host(view, main, [spec])
        _require_releasable(main, [spec])


def _require_new_nodes(view: StoreView, spec: ServiceSpec) -> None:
    older = older_node_names(view)
    if older or not view.supports(capabilities.SIDECARS):
        raise FailedPrecondition(
            f"service {spec.name} cannot be a sidecar while nodes run an older release of "
            f"swarmlet{f' ({name_some(older)})' if older else ''}",
            advice="upgrade swarmlet on all nodes, then try again",
        )


def _require_no_chain(
    spec: ServiceSpec, main: ServiceSpec | None, sidecars: list[ServiceSpec]
) -> None:
    name = main_name(spec)
    if main is not None and stack_of(spec) not in {"", stack_of(main)}:
        raise InvalidInput(f"Labels.{OF.name}: {name} does not belong to stack {stack_of(spec)}")
    if main is not None and is_sidecar(main):
        root = main_name(main)
        way_out = "remove one of the two labels" if root == spec.name else f"name {root} instead"
        raise InvalidInput(f"Labels.{OF.name}: {name} is a sidecar of {root} itself; {way_out}")
    if own := [sidecar.name for sidecar in sidecars]:
        raise InvalidInput(
            f"Labels.{OF.name}: {spec.name} has sidecars ({name_some(own)}), so it cannot be one; "
            f"first make them sidecars of {name}"
        )


def _require_off_host(view: StoreView, main: ServiceSpec, sidecars: list[ServiceSpec]) -> None:
    for spec in sidecars:
        if main.is_in_host_network and spec.name in grants_of(view, stack_of(spec)).confined:
            raise InvalidInput(
                f"{main.name} is in the host's network, where its sidecar {spec.name} would run "
                "too, and a deployer wrote that; remove the sidecar first"
            )


def _require_releasable(main: ServiceSpec, sidecars: list[ServiceSpec]) -> None:
    for spec in sidecars:
        if reason := release_problem(main, spec):
            raise InvalidInput(reason)


def _require_no_scaling(view: StoreView, old: Service, spec: ServiceSpec) -> None:
    """Raise InvalidInput for an update that changes a sidecar's replicas, but not its tasks."""
    if _has_own_replicas(spec, old.spec.replicas):
        is_scaling = (old.spec.labels, old.spec.template) == (spec.labels, spec.template)
        if is_scaling and main_of(view, old):
            main = main_name(spec)
            raise InvalidInput(
                f"service {spec.name} is a sidecar: it has one task beside each task of {main}, "
                f"and no number of its own; scale {main} instead"
            )


def _has_own_replicas(spec: ServiceSpec, expected: int) -> bool:
    mode = spec.mode.replicated
    return mode is not None and mode.replicas not in {None, expected}


def warnings(
    view: StoreView, spec: ServiceSpec, old: ServiceSpec | None, *, in_stack: bool
) -> Iterator[SpecNotice]:
    """What a write of a service changes in its group, or fails to change.

    ``in_stack``: the write is part of a deployment, which sends the main service next.
    """
    if old is not None:
        if warning := change_warning(spec.name, old.labels, spec.labels):
            yield SpecNotice(warning, NoticeCause.SIDECAR_CHANGED, (spec.name,))
    stored = view.service_by_name(spec.name)
    if stored is None or in_stack or not is_sidecar(spec):
        return
    if reason := missing_main(view, stored):
        yield SpecNotice(f"service {spec.name} is a sidecar: {reason}")
    elif spec.replicas > 1 and _has_own_replicas(spec, stored.spec.replicas):
        yield SpecNotice(
            f"the replicas have no effect: a sidecar follows those of {main_name(spec)}"
        )
