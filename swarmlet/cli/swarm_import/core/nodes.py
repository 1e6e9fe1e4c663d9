"""Chooses a node of the cluster for each node of the Swarm, with its labels and former names."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from swarmlet.cli.swarm_import.core.facts import ImportSurvey, differs, refused
from swarmlet.model.api.docker.nodes import ApiNode
from swarmlet.model.constraints import node_matches, parse_constraint
from swarmlet.model.naming import FORMER_LABELS
from swarmlet.model.objects import Node, NodeDescription, NodeStatus
from swarmlet.model.specs import Availability, NodeSpec, Resources, Role


def find_nodes(nodes: Mapping[str, ApiNode], name: str) -> list[str]:
    return [ident for ident, node in nodes.items() if name in {ident, node.name}]


def meets(node: ApiNode, constraints: Iterable[str], labels: dict[str, str] | None = None) -> bool:
    """Whether a node of either side meets constraints, with its own labels or with ``labels``."""
    spec = NodeSpec(
        labels=labels or node.spec.labels,
        role=Role(node.spec.role),
        availability=Availability(node.spec.availability),
    )
    description = NodeDescription(
        hostname=node.name,
        platform=node.description.platform,
        resources=Resources(),
        engine_labels=node.description.engine.labels,
    )
    status = NodeStatus(addr=node.status.addr)
    model = Node(id=node.id, spec=spec, role=spec.role, description=description, status=status)
    return node_matches(tuple(constraints), model)


class NodeMap:
    """``target`` has the cluster's node for each of the Swarm's, and ``labels`` its new labels."""

    def __init__(self, survey: ImportSurvey) -> None:
        self._survey = survey
        self._old, self._new = survey.swarm.nodes, survey.cluster.nodes
        self.findings = [
            differs(f"node {self._old[old].name}", f"its data is not examined: {reason}")
            for old, reason in sorted(survey.unreached.items())
        ]
        self.target = {o: n for o, n in survey.record.nodes.items() if n in self._new}
        self._apply_choices()
        self._match(survey.is_same_machine)
        self._match(lambda old, new: self._old[old].name == self._new[new].name)
        self._match(lambda o, n: self._old[o].spec.role == self._new[n].spec.role)
        self._match(lambda _old, _new: True)
        for old in self._unmapped():  # the cluster has fewer nodes
            load = Counter(self.target.values())
            self.target[old] = min(sorted(survey.new), key=load.__getitem__)
        # A Swarm may list machines that are long gone, even under the host names of present ones.
        chosen = {old for name in survey.choices.nodes for old in find_nodes(self._old, name)}
        self._replaced = {
            old: node
            for old, node in self._old.items()
            if node.status.state != "down"
            or old in chosen
            or node.name == self._new[self.target[old]].name
        }
        self.labels = {new: self._labels(new) for new in sorted(set(self.target.values()))}

    def _unmapped(self) -> list[str]:
        """The Swarm's nodes that have no target node yet; the examined ones come first."""
        idents = (ident for ident in self._old if ident not in self.target)
        return sorted(idents, key=lambda i: (i not in self._survey.old, self._old[i].name, i))

    def _apply_choices(self) -> None:
        for old_name, new_name in self._survey.choices.nodes.items():
            old, new = find_nodes(self._old, old_name), find_nodes(self._new, new_name)
            subject = f"--node {old_name}={new_name}"
            if len(old) != 1 or len(new) != 1:
                text = "name one node of the Swarm and one of the cluster, by host name or ID"
                self.findings.append(refused(subject, text))
            elif self.target.setdefault(old[0], new[0]) != new[0]:
                text = "the import has begun with another node; run it with --undo first"
                self.findings.append(refused(subject, text))

    def _match(self, fits: Callable[[str, str], bool]) -> None:
        for old in self._unmapped():
            free = (new for new in self._survey.new if new not in self.target.values())
            ordered = sorted(free, key=lambda new: self._new[new].name)
            if new := next((new for new in ordered if fits(old, new)), ""):
                self.target[old] = new

    def _is_ambiguous(self, old: str) -> bool:
        """Whether another node of the cluster than the chosen one has an old node's host name."""
        return bool(set(find_nodes(self._new, self._old[old].name)) - {self.target[old]})

    def _labels(self, new: str) -> dict[str, str]:
        node = self._new[new]
        labels = dict(node.spec.labels)
        olds = sorted(o for o, n in self.target.items() if n == new and o in self._replaced)
        for old in olds:
            for name, value in self._old[old].spec.labels.items():
                if labels.setdefault(name, value) != value:
                    text = (
                        f"its label {name} is {labels[name]}, but {value} on the Swarm's "
                        f"{self._old[old].name}; change one, or choose nodes with --node"
                    )
                    self.findings.append(refused(f"node {node.name}", text))
        names = {self._old[old].name for old in olds if not self._is_ambiguous(old)}
        for key, values in (("node.id", set(olds)), ("node.hostname", names - {node.name})):
            values.update(filter(None, labels.get(FORMER_LABELS[key], "").split(",")))
            labels |= {FORMER_LABELS[key]: ",".join(sorted(values))} if values else {}
        return labels

    def constraint(self, expression: str) -> str:
        """Translate a constraint; only a host name that a different node now has is rewritten."""
        parsed = parse_constraint(expression)
        if isinstance(parsed, str) or parsed.key != "node.hostname":
            return expression
        for old, node in self._replaced.items():
            if node.name.casefold() == parsed.value.casefold() and self._is_ambiguous(old):
                name = self._new[self.target[old]].name
                return f"node.hostname {'==' if parsed.equal else '!='} {name}"
        return expression

    def admits(self, new: str, constraints: list[str]) -> bool:
        """Whether a node of the cluster, with its new labels, meets the Swarm's constraints."""
        return meets(self._new[new], map(self.constraint, constraints), self.labels.get(new))
