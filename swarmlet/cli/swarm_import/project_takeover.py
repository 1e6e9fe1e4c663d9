"""Carries out the import of a Compose project. As for a Swarm, a second run continues."""

import copy
import shlex
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmlet.cli.common.output import count_of
from swarmlet.cli.errors import CliError, DidNotConverge
from swarmlet.cli.service import registry
from swarmlet.cli.service.edit import image_of
from swarmlet.cli.service.wait import StillStarting, print_results
from swarmlet.cli.stacks.commands import editable_services
from swarmlet.cli.stacks.config import LoadedStack
from swarmlet.cli.stacks.deploy import deploy_stack
from swarmlet.cli.stacks.deploy_options import DeployOptions
from swarmlet.cli.stacks.selection import only_services, with_replicas
from swarmlet.cli.swarm_import import takeover
from swarmlet.cli.swarm_import.copying import FolderCopy, MachineFolder, copy_all
from swarmlet.cli.swarm_import.core.facts import ImportChoices, ImportFinding, differs, refused
from swarmlet.cli.swarm_import.core.project import SOURCE
from swarmlet.cli.swarm_import.core.project_plan import ProjectPlan, ProjectSurvey, data_moves
from swarmlet.cli.swarm_import.project_definition import DefinitionReader
from swarmlet.cli.swarm_import.project_images import ProjectImages
from swarmlet.cli.swarm_import.project_sides import ProjectSides
from swarmlet.cli.swarm_import.survey import examine, read_cluster
from swarmlet.client.api import quote_segment
from swarmlet.errors import SwarmletError
from swarmlet.model.api.wanted_stacks import Treatment
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.networks import NODE_LOCAL, find_overlap
from swarmlet.model.quantities import format_bytes
from swarmlet.model.stack_plans import Goal
from swarmlet.stack.resources import StackNetwork


class ProjectTakeover:
    def __init__(self, sides: ProjectSides, choices: ImportChoices) -> None:
        self._sides = sides
        self._choices = choices
        self._app = sides.app
        self._store = sides.store
        self._record = sides.store.record
        self._survey()

    def _survey(self) -> None:
        """Read the project, its files and the machines, and make the plan."""
        sides = self._sides
        source = sides.old[SOURCE]
        containers = sides.containers()
        if all(container.is_one_off for container in containers):
            raise CliError(
                f"the project {sides.name} has no containers on {sides.machine}",
                advice="run docker compose up -d there, or docker compose create",
            )
        idents = {container.details["Image"] for container in containers}
        images = {ident: image for ident in idents if (image := source.image(ident))}
        with TemporaryDirectory(prefix="swarmlet-import-") as scratch:
            reader = DefinitionReader(sides, containers, images, self._choices, Path(scratch))
            self.files = reader.read()
        definition = self.files.definition
        moves = data_moves(definition, containers)
        mounted = {name for move in moves for name in (move.source, move.target)}
        old = examine(source, (), mounted)._replace(images=images)
        new = {ident: examine(machine, (), mounted) for ident, machine in sides.new.items()}
        # Cloned machines have one ID, but only the project's own engine has its containers.
        path = f"/containers/{containers[0].id}/json"
        own_node = next((ident for ident, node in sides.new.items() if node.engine(path)), "")
        cluster = read_cluster(self._app.client)
        self.plan = ProjectPlan(
            ProjectSurvey(
                name=sides.name,
                machine=sides.machine,
                own_node=own_node,
                containers=containers,
                definition=definition,
                old=old,
                new=new,
                cluster=cluster,
                record=self._record,
                choices=self._choices,
            )
        )
        self._images = ProjectImages(sides, self.plan, self.files.loaded)

    def _survey_again(self) -> None:
        with self._app.capture_output():  # the report has shown the files' warnings
            self._app.quiet = True
            self._survey()
        findings = [*self.plan.findings, *self._images.findings()]
        takeover.print_findings(self._app, [f for f in findings if f.level == "refused"])

    # --- the stack --------------------------------------------------------------------------------

    def _full_name(self, service: str) -> str:
        return f"{self._sides.name}_{service}"

    def _stack(self) -> LoadedStack:
        """The services that have containers, each with as many replicas as ran."""
        specs = self.plan.survey.definition.specs
        replicas = {}
        for name, containers in self.plan.services.items():
            count = sum(container.before.runs for container in containers)
            if count and specs[name].mode.replicated:
                replicas[self._full_name(name)] = count
        loaded = only_services(self.files.loaded, set(map(self._full_name, self.plan.services)))
        return with_replicas(loaded, replicas)

    def _options(self) -> DeployOptions:
        idle = {
            self._full_name(name): Treatment.IDLE
            for name, containers in self.plan.services.items()
            if not any(container.before.runs for container in containers)
        }
        return DeployOptions(
            atomic=False,
            auth=self._sides.with_auth,
            goal=Goal.WRITTEN,
            timeout=self._sides.timeout,
            is_default_timeout=False,
            known_images=self._images.by_service(),
            treatments=idle,
            imported=self._sides.name,
        )

    def _missing_networks(self, loaded: LoadedStack) -> dict[str, Json]:
        """The requests that create the external networks that the cluster lacks."""
        present = self.plan.survey.cluster.networks.keys() | NODE_LOCAL
        external = (network.name for network in loaded.stack.networks if network.body is None)
        return {
            name: {"Name": name, "Driver": "overlay", "Attachable": True}
            for name in external
            if name not in present
        }

    # --- report -----------------------------------------------------------------------------------

    def report(self) -> None:
        """Print the plan. Raises InvalidSpec if anything is refused."""
        findings = [*self.plan.findings, *self.files.findings, *self._images.findings()]
        if not self.plan.services:
            findings.append(refused(f"project {self._sides.name}", "it has no service to import"))
        elif not self._record.started:
            findings += self._network_findings()
            findings += self._verdicts()
        self._print_plan()
        takeover.print_findings(self._app, list(dict.fromkeys(findings)))

    def _print_plan(self) -> None:
        sides, plan = self._sides, self.plan
        services = count_of(len(plan.services), "service")
        images = count_of(len(self._images.to_push), "image")
        node = plan.survey.cluster.nodes[plan.node].name
        self._app.out(f"to import: the project {sides.name}, with {services} and {images} to copy")
        same = " (the same machine)" if plan.node == plan.survey.own_node else ""
        self._app.out(f"machine {sides.machine} becomes {node}{same}")
        for transfer in plan.transfers:
            effect = f"is copied to {node}" if transfer.copies else "stays"
            if transfer.target.name != transfer.source.name:
                effect += f" as {transfer.target.title}"
            self._app.out(f"{transfer.source.title} ({format_bytes(transfer.size)}) {effect}")

    def _network_findings(self) -> Iterator[ImportFinding]:
        loaded = self._stack()
        missing = self._missing_networks(loaded)
        taken = {container.id for container in self.plan.containers}
        listed = self._sides.engine.get("/networks")
        subnets = [c["Subnet"] for n in listed for c in n["IPAM"].get("Config") or ()]
        for network in loaded.stack.networks:
            subject = f"network {network.name}"
            if network.name in missing:
                yield differs(subject, "it is external, and is created in the cluster")
            for pool in (network.body or {}).get("IPAM", {}).get("Config") or ():
                if self.plan.survey.own_node and find_overlap(pool.get("Subnet", ""), subnets):
                    text = f"Compose's network has its subnet on {self._sides.machine}"
                    yield refused(subject, f"{text}; give a copy of the files with another, by -c")
            if network.name in NODE_LOCAL:
                continue
            local = self._sides.engine.find(f"/networks/{quote_segment(network.name)}") or {}
            members = local.get("Containers") or {}
            if others := sorted(members[ident]["Name"] for ident in members.keys() - taken):
                text = f"the services no longer reach {', '.join(others)} in it"
                yield differs(subject, f"{text}, nor the other way round")

    def _verdicts(self) -> Iterator[ImportFinding]:
        """Yield what the cluster would object to in a deployment, while the project runs."""
        loaded = self._stack()
        missing = self._missing_networks(loaded)
        networks = [
            StackNetwork(n.name, missing.get(n.name, n.body)) for n in loaded.stack.networks
        ]
        loaded = loaded._replace(stack=loaded.stack._replace(networks=networks))
        options = self._options()._replace(dry=True, goal=Goal.SERVING)
        subject = f"stack {self._sides.name}"
        try:
            with self._app.capture_output() as output:
                self._app.quiet = True
                deploy_stack(self._app, loaded, self._sides.name, {}, options)
        except SwarmletError as error:
            yield refused(subject, "; ".join(filter(None, (error.message, error.advice))))
            return
        for warning in output.warnings:
            self._app.note(warning)
        for spec in copy.deepcopy(loaded.stack.services):
            # Its files do not exist yet, and as a stack's service it would meet its own project.
            del spec["Labels"][STACK_LABEL]
            for key in ("Secrets", "Configs"):
                spec["TaskTemplate"]["ContainerSpec"].pop(key, None)
            yield from takeover.verdict_on(self._app, spec, must_run=False)

    # --- while the project runs -------------------------------------------------------------------

    def copy(self) -> None:
        """Bring the images to the cluster, and copy the data once."""
        if not self._record.started:
            self._prepare()
            self._copy(final=False)
            self._survey_again()  # the first copy may have taken hours
            self._prepare()

    def _prepare(self) -> None:
        plan, record = self.plan, self._record
        networks = self._missing_networks(self._stack())
        record.project = self._sides.name
        record.engine = self._sides.info["ID"]
        record.nodes[SOURCE] = plan.node
        record.objects |= {f"network {name}" for name in networks}
        record.places |= {transfer.target for transfer in plan.transfers if transfer.copies}
        self._store.save()
        for body in networks.values():
            self._app.client.post("/networks/create", body, {"besideLocal": "1"})
        for place, body in plan.definitions.items():
            self._sides.new[place.node_id].engine("/volumes/create", body)
        self._images.push()

    def _copy(self, *, final: bool) -> None:
        copies = [
            FolderCopy(
                MachineFolder(self._sides.old[SOURCE], transfer.source),
                MachineFolder(self._sides.new[transfer.target.node_id], transfer.target),
                transfer.labels,
            )
            for transfer in self.plan.transfers
            if transfer.copies
        ]
        copy_all(self._sides, copies, final=final)

    # --- while nothing runs -----------------------------------------------------------------------

    def switch(self) -> None:
        """Stop the project's containers, and make the final copy of their data."""
        record = self._record
        if record.started:
            return
        self._app.note(f"stopping the project {self._sides.name} on {self._sides.machine}")
        self._sides.stop(self.plan.containers)
        # A service may have changed a file just before its stop, which makes that file data.
        self._survey_again()
        for container in self.plan.containers:
            if container.runs_now:
                raise CliError(
                    f"the container {container.name} runs again on {self._sides.machine}"
                )
        self._prepare()
        self._copy(final=True)
        for place in self.plan.pinned:
            takeover.pin_volume(self._app, place)
        record.started = dict.fromkeys(map(self._full_name, self.plan.services), ())
        record.transfers = self.plan.transfers
        for transfer in filter(lambda t: t.copies, self.plan.transfers):
            record.written.add(transfer.target)
            record.asides.pop(transfer.target.key, None)
        self._store.save()

    # --- in the cluster ---------------------------------------------------------------------------

    def start(self) -> None:
        """Deploy the stack, and wait for the services that worked before."""
        app, name = self._app, self._sides.name
        try:
            deploy_stack(app, self._stack(), name, editable_services(app, name), self._options())
        except StillStarting as slow:  # others wait for a slow one
            slow.advice = "it goes on starting in the cluster; run the command again"
            slow.outcome = ""
            raise
        except DidNotConverge as error:
            error.advice = (
                takeover.AFTER_FAILURE
            )  # the deployment's own is about a stack that stays
            raise
        services = editable_services(app, name)
        for service_name, service in services.items():
            self._record.first_images.setdefault(service_name, image_of(service.spec_json))
        awaited = [
            services[self._full_name(service)].details.id
            for service, containers in self.plan.services.items()
            if any(container.before.runs for container in containers)
            if not any(container.before.is_ailing for container in containers)
        ]
        print_results(app, takeover.wait_for_start(self._sides, awaited))
        self._record.done = set(self._record.started)
        self._store.save()
        registry.wait_for_copies(app, self._sides.limit, stack=name)

    def conclude(self) -> None:
        app, sides = self._app, self._sides
        app.note(f"services that the cluster has taken over: {len(self._record.done)}")
        command = shlex.join(["swarmlet", "compose", *self.files.command, "up", "-d"])
        app.note(f"from now on, in a copy of the project's folder: {command}")
        effect = "on its old data"
        if any(not transfer.copies for transfer in self._record.transfers):
            effect = "on the same files, which destroys a database"
        app.warn(
            f"docker compose up or start on {sides.machine} would run the project again, {effect}; "
            "switch off any unit or cron job that does so"
        )
