"""Carries out an import. Each step is recorded or can be repeated, so a second run continues."""

from collections.abc import Iterable, Iterator
from typing import Final

from swarmlet.cli.app import App
from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import CliError, DidNotConverge, InvalidSpec
from swarmlet.cli.service.convergence import ServiceProgress
from swarmlet.cli.service.wait import StillStarting, print_results, wait_for_convergence
from swarmlet.cli.swarm_import import images, services
from swarmlet.cli.swarm_import.copying import FolderCopy, MachineFolder, copy_all
from swarmlet.cli.swarm_import.core.data import service_id_of
from swarmlet.cli.swarm_import.core.facts import (
    DataPlace,
    ImportChoices,
    ImportFinding,
    differs,
    refused,
)
from swarmlet.cli.swarm_import.core.plan import ImportPlan, image_tag, with_former_ports
from swarmlet.cli.swarm_import.core.swarm import SwarmService, only_on
from swarmlet.cli.swarm_import.survey import ImportSides, MachineSides, read_cluster
from swarmlet.client.api import RemoteError
from swarmlet.client.typed import ask, ask_with, decode
from swarmlet.model import older_texts
from swarmlet.model.api.docker.base import Created
from swarmlet.model.api.docker.networks import CreatedNetwork
from swarmlet.model.api.service_checks import CHECK_SERVICE, PlatformQuery
from swarmlet.model.api.volume_operations import MOVE, VolumeMoveRequest
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.notices import NoticeCause, SpecNotice, WriteReply
from swarmlet.model.quantities import format_bytes

AFTER_FAILURE: Final = "correct that, give a longer --timeout, or leave it out with --skip"


class Takeover:
    def __init__(self, sides: ImportSides, choices: ImportChoices) -> None:
        self._sides, self._choices = sides, choices
        self._app, self._client = sides.app, sides.app.client
        self._store, self._record = sides.store, sides.store.record
        self.plan = ImportPlan(sides.survey(choices))

    def report(self) -> None:
        """Print the plan. Raises InvalidSpec if anything is refused."""
        findings = [*self.plan.findings, *verdicts(self._app, self.plan)]
        print_plan(self._app, self.plan)
        print_findings(self._app, findings)

    # --- while the Swarm runs ---------------------------------------------------------------------

    def copy(self) -> None:
        """Create the objects in the cluster, and copy the data once."""
        self._prepare()
        self._copy(final=False)
        self._replan()  # the first copy may have taken hours

    def _prepare(self) -> None:
        plan, record = self.plan, self._record
        record.nodes |= plan.nodes.target
        named = {"network": plan.networks, "secret": plan.secrets, "config": plan.configs}
        record.objects |= {f"{kind} {name}" for kind, names in named.items() for name in names}
        record.objects |= {f"image {image_tag(image)}" for image in plan.images}
        record.places |= {transfer.target for transfer in plan.data.transfers if transfer.copies}
        self._store.save()
        # An automatic subnet must not take the place of a chosen one.
        for body in sorted(plan.networks.values(), key=lambda body: "IPAM" not in body):
            if warning := decode(
                self._client.post("/networks/create", body), CreatedNetwork
            ).warning:
                self._app.warn(f"network {body['Name']}: {warning}")
        for secret in plan.secrets.values():
            data = self._sides.secret_data(plan.survey.swarm, secret)
            self._client.post("/secrets/create", secret["Spec"] | {"Data": data})
        for spec in plan.configs.values():
            self._client.post("/configs/create", spec)
        for ident, labels in plan.nodes.labels.items():
            if labels != plan.survey.cluster.nodes[ident].spec.labels:
                services.update_node(self._client, ident, {"Labels": labels})
        for place, body in plan.data.definitions.items():
            self._sides.new[place.node_id].engine("/volumes/create", body)
        for image, node_id in plan.images.items():
            self._push(image, node_id)

    def _push(self, image: str, node_id: str) -> None:
        ident = self.plan.survey.old[node_id].images[image]["Id"]
        if (key := f"image-id {image} {ident}") in self._record.objects:
            return
        pieces = self._sides.old[node_id].frames("download", target=f"/images/{ident}/get")
        pushed = images.push(self._app, image_tag(image), pieces)
        self._record.images[image] = pushed.image, pushed.platforms
        self._record.objects.add(key)
        self._store.save()

    def _copy(self, *, final: bool) -> None:
        old, new, copies = self._sides.old, self._sides.new, []
        for transfer in filter(lambda t: t.copies, self.plan.data.transfers):
            source = MachineFolder(old[transfer.source.node_id], transfer.source)
            target = MachineFolder(new[transfer.target.node_id], transfer.target)
            copies.append(FolderCopy(source, target, transfer.labels))
        copy_all(self._sides, copies, final=final)

    # --- while nothing runs -----------------------------------------------------------------------

    def switch(self) -> None:
        """Stop the Swarm's services, and make the final copy of their data."""
        if not self.plan.services:
            return
        running = [s.id for s in self.plan.services if not s.is_job]
        self._app.note(f"stopping {count_of(len(running), 'service')} in the Swarm")
        services.stop_in_swarm(self._app, self._sides.swarm, running, self._sides.limit)
        self._replan()  # a task may have moved just before its stop
        self._require_stopped()
        self._copy(final=True)
        for transfer in filter(lambda t: t.pins, self.plan.data.transfers):
            pin_volume(self._app, transfer.target)
        for service in self.plan.services:
            self._record.started[service.name] = self.plan.data.start_nodes.get(service.name, ())
        self._record.transfers += self.plan.data.transfers
        for transfer in filter(lambda t: t.copies, self.plan.data.transfers):
            self._record.written.add(transfer.target)
            self._record.asides.pop(transfer.target.key, None)
        self._store.save()

    def _require_stopped(self) -> None:
        """Check the engines too: the Swarm does not stop the tasks of a node that it has lost."""
        containers = (c for facts in self.plan.survey.old.values() for c in facts.containers)
        running = {service_id_of(container) for container in containers}
        for service in self.plan.services:
            if service.id in running or not (service.is_stopped or service.is_job):
                raise CliError(f"the service {service.name} still runs in the Swarm")

    def _replan(self) -> None:
        self.plan = ImportPlan(self._sides.survey(self._choices))
        print_findings(self._app, [f for f in self.plan.findings if f.level == "refused"])
        self._prepare()

    # --- in the cluster ---------------------------------------------------------------------------

    def start(self) -> None:
        """Create the services whose data is complete, and wait until they run."""
        record, cluster = self._record, read_cluster(self._client)
        ids = {f"secret {name}": secret.id for name, secret in cluster.secrets.items()}
        ids |= {f"config {name}": config.id for name, config in cluster.configs.items()}
        names = record.started.keys() - record.done
        waiting = [service for service in self.plan.survey.swarm.services if service.name in names]
        idents = {name: service.id for name, service in cluster.services.items()}
        specs = {service.name: self.plan.spec_of(service, ids) for service in waiting}
        first = {s.name: self._first_spec(s, specs[s.name], cluster.nodes) for s in waiting}
        for service in waiting:
            if service.name not in idents:
                login, spec = self._sides.login(service.image), first[service.name]
                created = self._client.post("/services/create", spec, {"stopped": "1"}, login)
                idents[service.name] = decode(created, Created).id
                self._app.note(f"service {service.name}  created")
        for service in waiting:
            if first[service.name] != specs[service.name] and not service.is_job:
                self._release(service, idents[service.name], specs[service.name])
        # A service that did not run in the Swarm is not expected to run here.
        awaited = [idents[s.name] for s in waiting if s.places and not s.is_job]
        print_results(self._app, wait_for_start(self._sides, awaited))
        for service in waiting:
            if service.replicas and not service.places:
                self._app.warn(f"service {service.name} had no running task, and was not checked")
        record.done |= names
        self._store.save()

    def _first_spec(self, service: SwarmService, spec: Json, all_nodes: Iterable[str]) -> Json:
        """The spec to create a service with: its former ports, and only the nodes with its data."""
        if service.is_job:
            return spec
        nodes = self._record.started[service.name]
        return with_former_ports(only_on(spec, nodes, set(all_nodes)) if nodes else spec, service)

    def _release(self, service: SwarmService, ident: str, spec: Json) -> None:
        """Apply a service's real spec once its tasks are scheduled; this restarts no task."""
        if self._record.started[service.name]:
            count = min(service.replicas, len(service.places))
            if len(services.wait_for_nodes(self._app, self._client, ident, count)) < count:
                raise DidNotConverge(f"{service.name} does not fit on the nodes of its data")
        services.update_service(self._client, ident, lambda _: spec)


def pin_volume(app: App, place: DataPlace) -> None:
    """Record the volume's node in the cluster's state, which no deployment changes."""
    body = VolumeMoveRequest(node=place.node_id, source=place.node_id, keep_others=True)
    ask(app.client, MOVE, body, name=place.name)


def wait_for_start(sides: MachineSides, idents: list[str]) -> list[ServiceProgress]:
    """Wait until services run. Raises StillStarting for a slow one, else DidNotConverge."""
    timeout = sides.timeout
    while True:
        try:
            return wait_for_convergence(
                sides.app, idents, timeout=timeout, follow="", outlasts_crashes=True
            )
        except StillStarting as error:
            if timeout is None:  # the user has asked for no limit
                continue
            error.advice = "the services go on starting in the cluster; run the command again"
            raise
        except DidNotConverge as error:
            error.advice = AFTER_FAILURE
            raise


# --- report ---------------------------------------------------------------------------------------


def verdicts(app: App, plan: ImportPlan) -> Iterator[ImportFinding]:
    """Let the cluster validate each service."""
    for service in plan.services:
        spec = with_former_ports(plan.spec_of(service, {}), service)
        yield from verdict_on(app, spec, must_run=bool(service.places))


def verdict_on(app: App, spec: Json, *, must_run: bool) -> Iterator[ImportFinding]:
    subject = f"service {spec['Name']}"
    spec["TaskTemplate"].pop("Networks", None)  # they do not exist yet
    try:
        answer = ask_with(app.client, CHECK_SERVICE, spec, query=PlatformQuery(must_run))
    except RemoteError as error:
        if error.status >= 500 and error.status != 501:
            raise
        yield refused(subject, f"{error.message}; change it, or leave it out with --skip")
        return
    for warning in _lasting_warnings(answer):
        yield differs(subject, warning)


def _lasting_warnings(answer: WriteReply) -> list[str]:
    """The warnings about a service that will still be true after the import."""
    notices = answer.notices
    if notices is None:
        texts = answer.texts
        return [text for text in texts if not older_texts.is_settled_by_import(text)]
    return [notice.text for notice in notices if not _is_settled_by_import(notice)]


def _is_settled_by_import(notice: SpecNotice) -> bool:
    if notice.cause == NoticeCause.PORT_IN_USE:
        return notice.about in {("dockerd",), ("docker-proxy",)}  # the stop frees their ports
    return notice.cause == NoticeCause.VOLUME_UNMANAGED  # the import pins the volumes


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
        app.out(f"node {swarm.name_of(old)} becomes {nodes[new].name}{same}")
    for transfer in plan.data.transfers:
        source, target = transfer.source, transfer.target
        effect = f"is copied to {nodes[target.node_id].name}" if transfer.copies else "stays"
        effect += f" as {target.name}" if target.name != source.name else ""
        size = format_bytes(transfer.size)
        app.out(f"{source.title} of {swarm.name_of(source.node_id)} ({size}) {effect}")


def print_findings(app: App, findings: list[ImportFinding]) -> None:
    """Print the differences, then the refusals. Raises InvalidSpec if there is a refusal."""
    for finding in sorted(findings, key=lambda finding: finding.level):
        app.out(f"{finding.level}: {finding.subject}: {finding.text}")
    if count := sum(finding.level == "refused" for finding in findings):
        raise InvalidSpec(
            f"the import is refused, for {count_of(count, 'reason')}",
            advice="correct each line with refused:, or leave its service out with --skip",
        )
