"""The placement policies of all services, and the affinities between them.

Like the :class:`.nodeset.NodeSet` that holds it, the index is a function of the store.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from swarmlet.control.access.client_rights import FOREIGN_SERVICE, is_hidden_from
from swarmlet.model import placement
from swarmlet.model.objects import Service
from swarmlet.model.placement import DEFAULT_POLICY, PlacementPolicy
from swarmlet.state.sidecars import main_of, sidecars_of
from swarmlet.state.store import StoreView


class Affinities(NamedTuple):
    """The relations of one service to others, by identifier, whichever side declares them."""

    #: Services that must run on its node, and services that must not; with their names.
    required: Mapping[str, str] = {}
    forbidden: Mapping[str, str] = {}
    #: Services that it prefers on its node, and services that it avoids.
    preferred: frozenset[str] = frozenset()
    avoided: frozenset[str] = frozenset()
    #: Services that require it on their nodes, and services that prefer it there.
    required_by: frozenset[str] = frozenset()
    preferred_by: frozenset[str] = frozenset()

    def cost(self, service_id: str, counts: Mapping[str, int]) -> tuple[int, int]:
        """Rank a node for a task: the changes in unmet required, then preferred, affinities."""
        soft = sum(other not in counts for other in self.preferred)
        soft += _count_tasks_of(self.avoided, counts)
        if service_id in counts:
            return 0, soft
        # The service's first task on a node also meets the affinities of others that run there.
        hard = -_count_tasks_of(self.required_by, counts)
        soft -= _count_tasks_of(self.preferred_by, counts)
        return hard, soft


NO_AFFINITIES: Final = Affinities()


def _count_tasks_of(services: Iterable[str], counts: Mapping[str, int]) -> int:
    return sum(counts.get(service_id, 0) for service_id in services)


class PolicyIndex:
    """The policies of services with placement labels. ``version`` grows with each change."""

    def __init__(self) -> None:
        self.version = 0
        self.lowest_priority = 0
        self.uses_measurements = False
        self._cluster: dict[str, str] = {}
        self._default = DEFAULT_POLICY
        self._labels: dict[str, dict[str, str]] = {}
        self._policies: dict[str, PlacementPolicy] = {}
        #: The full names that the affinities of each service may mean, and the reverse.
        self._mentions: dict[str, set[str]] = {}
        self._mentioned_by: dict[str, set[str]] = {}

    def update(self, view: StoreView, service_ids: Iterable[str], *, cluster: bool) -> None:
        before = self.version
        if cluster and view.cluster is not None:
            labels = placement.placement_labels(view.cluster.spec.labels)
            if labels != self._cluster:
                self._cluster = labels
                self._default = placement.placement_policy({}, labels)
                service_ids = {*service_ids, *self._labels}
                self.version += 1
        for service_id in service_ids:
            self._refresh(service_id, view.service(service_id))
        if self.version != before:
            policies = [self._default, *self._policies.values()]
            self.lowest_priority = min(policy.priority for policy in policies)
            self.uses_measurements = any(policy.measured for policy in policies)

    def _refresh(self, service_id: str, service: Service | None) -> None:
        labels = placement.placement_labels(service.spec.labels) if service else {}
        self.version += labels != self._labels.pop(service_id, {})
        self._policies.pop(service_id, None)
        for name in self._mentions.pop(service_id, ()):
            self._mentioned_by[name].remove(service_id)
            if not self._mentioned_by[name]:
                del self._mentioned_by[name]
        if service is None or not labels:
            return
        self._labels[service_id] = labels
        self._policies[service_id] = placement.placement_policy(labels, self._cluster)
        names = (name for label in placement.AFFINITY_LABELS for name in label.get(labels, ()))
        if mentions := {full for n in names for full in placement.full_names(service.spec, n)}:
            self._mentions[service_id] = mentions
        for name in mentions:
            self._mentioned_by.setdefault(name, set()).add(service_id)

    def policy(self, service_id: str) -> PlacementPolicy:
        """The placement policy of a service, or the cluster's default."""
        return self._policies.get(service_id, self._default)

    def affinities(self, view: StoreView, service_id: str) -> Affinities:
        """The affinities of a service; the object :data:`NO_AFFINITIES` if it has none."""
        service = view.service(service_id) if self._mentions else None
        if service is None:
            return NO_AFFINITIES
        members = (service, *sidecars_of(view, service))
        ids = {ident for m in members for ident in self._mentioned_by.get(m.spec.name, ())}
        others = [other for other in map(view.service, ids) if other is not None]
        if not others and service_id not in self._mentions:
            return NO_AFFINITIES

        def named_by(owner: Service, kind: str) -> dict[str, str]:
            names = getattr(self.policy(owner.id), kind)
            partners = {}
            for name in names:
                partner = find_partner(view, owner, name)
                if partner:
                    partners[partner.id] = partner.spec.name
                else:
                    # No node has this ID, so an affinity with a missing service is never met.
                    partners[f"?{name}"] = name
            return partners

        def naming(kind: str) -> dict[str, str]:
            namers = {}
            for other in others:
                if service_id in named_by(other, kind):
                    # The name goes into the errors of tasks, which a deployer can read.
                    is_hidden = is_hidden_from(view, service, other)
                    namers[other.id] = FOREIGN_SERVICE if is_hidden else other.spec.name
            return namers

        return Affinities(
            required=named_by(service, "affinity"),
            forbidden=named_by(service, "anti_affinity") | naming("anti_affinity"),
            preferred=frozenset(named_by(service, "soft_affinity")),
            avoided=frozenset(
                named_by(service, "soft_anti_affinity") | naming("soft_anti_affinity")
            ),
            required_by=frozenset(naming("affinity")),
            preferred_by=frozenset(naming("soft_affinity")),
        )


def find_partner(view: StoreView, service: Service, name: str) -> Service | None:
    names = placement.full_names(service.spec, name)
    if name in view.confined.get(service.id, ()):  # it means the stack's own, or none
        names = names[:1]
    partner = next(filter(None, map(view.service_by_name, names)), None)
    return partner and (main_of(view, partner) or partner)  # a group counts as its main task
