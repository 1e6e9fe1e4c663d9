"""Prints the plan of an import, with the cluster's own verdict on each service."""

from collections.abc import Iterator

from swarmlet.cli.app import App
from swarmlet.cli.common.output import count_of
from swarmlet.cli.swarm_import.core.facts import ImportFinding, differs, refused
from swarmlet.cli.swarm_import.core.plan import ImportPlan, with_former_ports
from swarmlet.cli.swarm_import.core.swarm import hostname
from swarmlet.client.api import RemoteError
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.sizes import format_bytes
from swarmlet.model.volume_labels import POLICY


def verdicts(app: App, plan: ImportPlan) -> Iterator[ImportFinding]:
    """Let the cluster validate each service."""
    for service in plan.services:
        subject, spec = (
            f"service {service.name}",
            with_former_ports(plan.spec_of(service, {}), service),
        )
        spec["TaskTemplate"].pop("Networks", None)  # they do not exist yet
        try:
            query = {"requirePlatform": str(int(bool(service.places)))}
            warnings = app.client.post("/swarmlet/services/check", spec, query)["Warnings"]
        except RemoteError as error:
            if error.status >= 500 and error.status != 501:
                raise
            yield refused(subject, f"{error.message}; change it, or leave it out with --skip")
            continue
        for warning in warnings:
            # The import pins the volumes, and the Swarm frees its ports when it stops.
            if POLICY.name not in warning and "dockerd" not in warning:
                yield differs(subject, warning)


def print_plan(app: App, plan: ImportPlan) -> None:
    survey = plan.survey
    swarm, nodes = survey.swarm, survey.cluster.nodes
    stacks = {(s.spec.get("Labels") or {}).get(STACK_LABEL) for s in plan.services} - {None}
    counts = {"service": plan.services, "stack": stacks, "network": plan.networks}
    counts |= {"secret": plan.secrets, "config": plan.configs, "image": plan.images}
    app.out("to import: " + ", ".join(count_of(len(v), noun) for noun, v in counts.items()))
    for old in sorted(swarm.nodes, key=swarm.name_of):
        new = plan.nodes.target[old]
        same = " (the same machine)" if survey.is_same_machine(old, new) else ""
        app.out(f"node {swarm.name_of(old)} becomes {hostname(nodes[new])}{same}")
    for transfer in plan.data.transfers:
        source, target = transfer.source, transfer.target
        effect = f"is copied to {hostname(nodes[target.node_id])}" if transfer.copies else "stays"
        effect += f" as {target.name}" if target.name != source.name else ""
        size = format_bytes(transfer.size)
        app.out(f"{source.title} of {swarm.name_of(source.node_id)} ({size}) {effect}")


def print_findings(app: App, findings: list[ImportFinding]) -> None:
    """Print the differences, then the refusals."""
    for finding in sorted(findings, key=lambda finding: finding.level):
        app.out(f"{finding.level}: {finding.subject}: {finding.text}")
