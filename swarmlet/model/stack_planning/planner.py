"""Computes the plan of a deployment or a rollback: its steps, and what each one waits for.

This is the only place that knows the order of dependencies, ports, routes, volumes and sidecars.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.api.plan_routes import StepRequest
from swarmlet.model.dependencies import Dependency, reachable
from swarmlet.model.sidecars import is_sidecar
from swarmlet.model.specs import ServiceSpec
from swarmlet.model.stack_planning.ports import port_claims
from swarmlet.model.stack_planning.routes import name_claims, proxy_port_claims
from swarmlet.model.stack_planning.running import Claim, RunningStack, WantedState
from swarmlet.model.stack_planning.volumes import volume_claims
from swarmlet.model.stack_plans import StepAction
from swarmlet.model.volumes.default_policy import follows_one_of


class ComputedPlan(NamedTuple):
    steps: tuple[StepRequest, ...]
    #: The services that are removed when the steps have succeeded.
    obsolete: tuple[str, ...]
    #: What the services get from others, each after its holder has given it up.
    handovers: Sequence[Claim]
    #: What no order can give them. A plan with any would stop halfway.
    unmet: Sequence[Claim]


def compute_plan(running: RunningStack, wanted: WantedState) -> ComputedPlan:
    """The plan that takes a stack from what runs to what is wanted."""
    specs = wanted.specs
    removed = sorted(wanted.dropped) if wanted.prunes else []

    order = _Order(wanted)
    idle = {each.step.service for each in wanted.targets if each.step.action is StepAction.IDLE}
    for claim in (*port_claims(running, specs, idle), *proxy_port_claims(running, specs)):
        order.hand_over(claim, Dependency(claim.holder, required=False))
    for claim in volume_claims(running, wanted):
        # The holder may get healthy only when the taker runs, whose node waits for the volume.
        order.hand_over(claim, Dependency(claim.holder, awaited=False))
    takers = {claim.taker for claim in name_claims(running, specs) if order.is_given_up(claim)}

    in_the_way = {claim.holder for claim in order.handovers}
    first = [name for name in removed if name in in_the_way]
    last = [name for name in removed if name not in in_the_way]
    own_steps = {target.step.service: target.step for target in wanted.targets}
    steps = [*map(_removal, first)]
    for name in _writing_order(specs, takers):
        steps.append(replace(own_steps[name], after=tuple(order.after[name])))
    if wanted.prunes_after_success:
        return ComputedPlan(tuple(steps), tuple(last), order.handovers, order.unmet)
    return ComputedPlan((*steps, *map(_removal, last)), (), order.handovers, order.unmet)


def _removal(name: str) -> StepRequest:
    return StepRequest(service=name, action=StepAction.REMOVE)


def _writing_order(specs: Mapping[str, ServiceSpec], route_takers: set[str]) -> list[str]:
    """The order in which to create or update services that do not wait for each other."""
    others = list(specs.values())

    def rank(name: str) -> tuple[bool, bool, bool]:
        return (
            # Sidecars come first, so that their main tasks are placed with room for them.
            not is_sidecar(specs[name]),
            # Replicas that have spread cannot join the node of a volume that they are to share.
            follows_one_of(specs[name], others),
            # Who takes a host name comes before its holder, so that the route never disappears.
            name not in route_takers,
        )

    return sorted(specs, key=rank)


class _Order:
    """What each service waits for: its ``depends_on``, and those that give something up to it."""

    def __init__(self, wanted: WantedState) -> None:
        self._wanted = wanted
        self.after = {each.step.service: list(each.step.after) for each in wanted.targets}
        self._changed = {e.step.service for e in wanted.targets if not e.step.keeps_settings}
        self.handovers: list[Claim] = []
        self.unmet: list[Claim] = []

    def is_given_up(self, claim: Claim) -> bool:
        """Whether the plan changes or removes a claim's holder. If not, the claim is unmet."""
        is_dropped = claim.holder in self._wanted.dropped
        if claim.holder in self._changed or (is_dropped and self._wanted.prunes):
            return True
        if is_dropped and not claim.volume:
            claim = claim._replace(conflict=f"{claim.conflict}, which --prune would remove")
        self.unmet.append(claim)
        return False

    def hand_over(self, claim: Claim, wait: Dependency) -> None:
        """Let a claim's taker come after its holder."""
        taker = claim.taker
        holder = claim.holder
        if claim.is_hopeless:
            self.unmet.append(claim)
            return
        if not self.is_given_up(claim):
            return
        if self._wanted.must_go_through and holder in self.after:
            handed = {each.holder for each in self.handovers if each.taker == holder}
            self.after[holder] = [
                need
                for need in self.after[holder]
                if need.service in handed or not self._waits(need.service, taker)
            ]
        if self._waits(holder, taker):
            reason = f"since {holder} waits for {taker}, because of depends_on or a port"
            if claim.is_binding:
                self.unmet.append(claim._replace(conflict=f"{claim.conflict}, {reason}"))
            return
        self.handovers.append(claim)
        if wait not in self.after[taker]:
            self.after[taker].append(wait)

    def _waits(self, name: str, other: str) -> bool:
        """Whether a service is the ``other`` one, or comes after it."""

        def awaited_by(waiting: str) -> Iterator[str]:
            return (need.service for need in self.after.get(waiting, ()))

        return other in reachable([name], awaited_by)
