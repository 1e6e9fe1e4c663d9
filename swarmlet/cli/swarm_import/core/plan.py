"""The plan of an import: the objects to create, the images and data to bring, and its findings."""

import base64
import ipaddress
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from swarmlet.cli.swarm_import.core.data import DataPlanner
from swarmlet.cli.swarm_import.core.facts import ImportFinding, ImportSurvey, differs, refused
from swarmlet.cli.swarm_import.core.nodes import NodeMap
from swarmlet.cli.swarm_import.core.swarm import (
    SwarmService,
    constraints_of,
    container_of,
    with_constraints,
)
from swarmlet.display.cells import ENDED
from swarmlet.model.api.docker.files import ApiFileSpec
from swarmlet.model.api.docker.networks import ApiNetwork
from swarmlet.model.images.store import ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.networks import DEFAULT_POOLS, NODE_LOCAL, NetworkSpec, find_overlap
from swarmlet.model.specs import ConfigSpec, SecretSpec
from swarmlet.model.validate.network import network_problems
from swarmlet.model.validate.secrets import config_problems, secret_problems

_VXLAN_IDS: Final = "com.docker.network.driver.overlay.vxlanid_list"
_NETWORK_FIELDS: Final = ("Name", "Driver", "Labels", "Internal", "Attachable", "EnableIPv6")
_SKIP: Final = "or leave it in the Swarm with --skip"


def image_tag(image: str) -> str:
    """The name and tag under which the cluster's store holds an image."""
    reference = ImageReference.parse(image)
    return f"{reference.name}:{reference.tag or 'imported'}"


def is_everywhere(survey: ImportSurvey, image: str) -> bool:
    """Whether each node of the cluster has the very image that the Swarm's nodes have."""
    old = {facts.images[image]["Id"] for facts in survey.old.values() if image in facts.images}
    new = {facts.images.get(image, {}).get("Id") for facts in survey.new.values()}
    return None not in new and (not old or old == new)


def _has_settings(existing: ApiNetwork, body: Json) -> bool:
    """Whether a network of the cluster is like the one that the request ``body`` would create."""
    return (
        existing.internal == bool(body.get("Internal"))
        and existing.attachable == bool(body.get("Attachable"))
        and (existing.options or {}) == body["Options"]
        and (existing.labels or {}) == body.get("Labels", {})
    )


class ImportPlan:
    """What an import does. ``services`` are those that are neither skipped nor already started.

    ``networks``, ``secrets`` and ``configs`` have the objects to create by name. ``images`` has,
    for each image that must be copied, the Swarm's node to read it from.
    """

    def __init__(self, survey: ImportSurvey) -> None:
        self.survey = survey
        swarm, record = survey.swarm, survey.record
        left_out = survey.choices.skipped | record.started.keys()
        self.services = [service for service in swarm.services if service.name not in left_out]
        self.nodes = NodeMap(survey)
        self.data = DataPlanner(survey, self.nodes, self.services)
        self.networks: dict[str, Json] = {}
        self.secrets: dict[str, Json] = {}
        self.configs: dict[str, Json] = {}
        self.images: dict[str, str] = {}
        findings = [
            *self._cluster_findings(),
            *self.nodes.findings,
            *(f for network in swarm.networks.values() for f in self._plan_network(network)),
            *(f for secret in swarm.secrets for f in self._plan_secret(secret)),
            *(f for config in swarm.configs for f in self._plan_config(config)),
            *(f for service in self.services for f in self._service_findings(service)),
            *(f for service in self.services for f in self._plan_image(service)),
            *self.data.findings,
        ]
        self.findings = list(dict.fromkeys(findings))

    def _cluster_findings(self) -> Iterator[ImportFinding]:
        survey = self.survey
        encryption = survey.swarm.cluster["Spec"].get("EncryptionConfig") or {}
        if encryption.get("AutoLockManagers") and not survey.cluster.has_autolock:
            text = "the Swarm locks its managers' keys; run swarmlet update --autolock first"
            yield refused("autolock", text)
        for name in survey.choices.skipped - {service.name for service in survey.swarm.services}:
            yield refused(f"--skip {name}", "the Swarm has no such service")
        for service in survey.swarm.services:
            if service.name in survey.record.started and not (service.is_stopped or service.is_job):
                text = "it was imported, but runs in the Swarm again; --undo goes back"
                yield refused(f"service {service.name}", text)
        for name in survey.choices.skipped & survey.record.started.keys() - survey.record.done:
            yield refused(f"--skip {name}", "it has already left the Swarm; run --undo first")

    # --- networks, secrets and configs ------------------------------------------------------------

    def _chosen_ranges(self, network: Json) -> list[Json]:
        """The address ranges that a user gave a network. Only its tasks show the original spec."""
        for task in self.survey.swarm.tasks:
            for attachment in task.networks_attachments:
                if attachment.network.id == network["Id"]:
                    chosen = attachment.network.spec.ipam_options
                    return list(network["IPAM"]["Config"]) if chosen and chosen.configs else []
        pools = self.survey.swarm.cluster.get("DefaultAddrPool") or DEFAULT_POOLS
        return [
            config
            for config in network["IPAM"].get("Config") or ()
            if config.get("IPRange")
            or ipaddress.ip_network(config["Subnet"]).version != 4
            or not find_overlap(config["Subnet"], list(pools))
        ]

    def _plan_network(self, network: Json) -> Iterator[ImportFinding]:
        name, cluster = network["Name"], self.survey.cluster
        subject = f"network {name}"
        if name in NODE_LOCAL or network.get("Ingress"):
            return
        options = {k: v for k, v in (network.get("Options") or {}).items() if k != _VXLAN_IDS}
        body = {key: network[key] for key in _NETWORK_FIELDS if network.get(key)}
        body |= {"Options": options, "Scope": "swarm"}
        if ranges := self._chosen_ranges(network):
            body["IPAM"] = {"Driver": network["IPAM"].get("Driver", ""), "Config": ranges}
        if existing := cluster.networks.get(name):
            if subject not in self.survey.record.objects:
                if not _has_settings(existing, body):
                    yield refused(subject, "the cluster has one with other settings; remove it")
                else:
                    yield differs(subject, "the cluster has it already; the services join it")
            return
        spec = msgspec.convert(body, NetworkSpec)
        problems = list(map(str, network_problems(spec)))
        taken = [c.subnet for n in cluster.networks.values() for c in n.ipam.config or ()]
        if not problems and ranges and (other := find_overlap(spec.addresses.subnet, taken)):
            problems.append(f"its subnet overlaps {other}, which a network of the cluster has")
        is_used = any(name in self.network_names(service) for service in self.services)
        for problem in problems:
            yield refused(subject, problem) if is_used else differs(subject, f"left out: {problem}")
        if not problems:
            self.networks[name] = body

    def network_names(self, service: SwarmService) -> list[str]:
        attachments = service.spec["TaskTemplate"].get("Networks") or service.spec.get("Networks")
        networks = self.survey.swarm.networks
        targets = (attachment["Target"] for attachment in attachments or ())
        return [networks[target]["Name"] if target in networks else target for target in targets]

    def _plan_secret(self, secret: Json) -> Iterator[ImportFinding]:
        name, survey = secret["Spec"]["Name"], self.survey
        subject = f"secret {name}"
        if name in survey.other_secrets:
            yield refused(subject, "the cluster has one with other data; remove it")
        elif name in survey.cluster.secrets:
            return
        elif secret not in survey.swarm.plain_secrets:
            text = (
                "Swarm gives out no template and no secret of a driver; "
                f"create it first: swarmlet secret create {name} FILE"
            )
            references = (container_of(s.spec).get("Secrets") or () for s in self.services)
            is_used = any(r["SecretID"] == secret["ID"] for used in references for r in used)
            yield (refused if is_used else differs)(subject, text)
        else:
            problems = secret_problems(msgspec.convert(secret["Spec"], SecretSpec), b"?")
            yield from (refused(subject, str(problem)) for problem in problems)
            self.secrets[name] = secret

    def _plan_config(self, config: Json) -> Iterator[ImportFinding]:
        spec = config["Spec"]
        subject, existing = f"config {spec['Name']}", self.survey.cluster.configs.get(spec["Name"])
        if existing is None:
            data = base64.b64decode(spec.get("Data") or "")
            problems = config_problems(msgspec.convert(spec, ConfigSpec), data)
            yield from (refused(subject, str(problem)) for problem in problems)
            self.configs[spec["Name"]] = spec
            return
        wanted = msgspec.convert(spec, ApiFileSpec)
        if existing.spec.data != wanted.data or existing.spec.templating != wanted.templating:
            yield refused(subject, "the cluster has one with other data; remove it")

    # --- services ---------------------------------------------------------------------------------

    def _service_findings(self, service: SwarmService) -> Iterator[ImportFinding]:
        survey, subject = self.survey, f"service {service.name}"
        if service.name in survey.cluster.services:
            yield refused(subject, f"the cluster has one of this name; remove that, {_SKIP}")
        constraints = constraints_of(service.spec)
        for old in constraints:
            if (new := self.nodes.constraint(old)) != old:
                yield differs(subject, f"{old} becomes {new}; change that in its stack file too")
        if service.places and not any(self.nodes.admits(n, constraints) for n in survey.new):
            yield refused(subject, f"no active node of the cluster meets {', '.join(constraints)}")
        tasks = [task for task in survey.swarm.tasks if task.service_id == service.id]
        if service.is_job and any(task.status.state not in ENDED for task in tasks):
            yield refused(subject, f"the job has not ended; wait for it, {_SKIP}")
        elif service.is_job:
            yield differs(subject, "the job does not run until its next update or deployment")
        elif service.runs_once and any(task.status.state == "complete" for task in tasks):
            text = "its task has ended, and runs again in the cluster and after --undo"
            yield differs(subject, f"{text}; to prevent that, scale it to 0, {_SKIP}")
        elif 0 < len(service.places) < service.replicas:
            text = f"only {len(service.places)} of its {service.replicas} tasks run"
            yield differs(subject, f"{text}; unless all run in the cluster, the import goes back")
        yield from self._port_findings(service)

    def _port_findings(self, service: SwarmService) -> Iterator[ImportFinding]:
        shared = (port for port in service.ports if port.get("PublishMode") != "host")
        wanted = {f"{port.get('PublishedPort')}/{port.get('Protocol')}" for port in shared}
        for name, other in self.survey.cluster.services.items():
            taken = {
                f"{port.published_port}/{port.protocol}"
                for port in other.endpoint.ports
                if port.publish_mode != "host"
            }
            for port in sorted(wanted & taken):
                if name != service.name:
                    text = f"the cluster's service {name} has its port {port}"
                    yield refused(f"service {service.name}", text)

    def _plan_image(self, service: SwarmService) -> Iterator[ImportFinding]:
        survey, image = self.survey, service.image
        is_settled = not image or image in self.images or image in survey.pullable
        if is_settled or is_everywhere(survey, image):
            return
        subject, tag = f"image {image}", image_tag(image)
        users = {node for s in self.services if s.image == image for _, node in s.places}
        holders = [node for node, facts in survey.old.items() if image in facts.images]
        holders.sort(key=lambda node: (node not in users, survey.swarm.name_of(node)))
        if not holders:
            text = "no examined node has it, and the cluster cannot pull it"
            yield (refused if users else differs)(subject, f"{text}; try --with-registry-auth")
        elif not ImageReference.parse(tag).is_valid:
            yield refused(subject, "the cluster's store does not accept this name")
        elif tag in survey.cluster.image_tags and f"image {tag}" not in survey.record.objects:
            yield refused(subject, f"the cluster stores another; run swarmlet image rm {tag}")
        else:
            self.images[image] = holders[0]
            text = "the cluster stores a copy, which then counts before a registry's"
            if len({survey.old[node].images[image]["Id"] for node in holders}) > 1:
                text += f"; nodes have different ones, that of {survey.swarm.name_of(holders[0])}"
                text += " is taken"
            yield differs(subject, text)

    def spec_of(self, service: SwarmService, ids: Mapping[str, str]) -> Json:
        """A service's spec for the cluster. ``ids`` has keys such as ``secret db_password``."""
        constraints = list(map(self.nodes.constraint, constraints_of(service.spec)))
        spec = with_constraints(service.spec, constraints)
        template, container = spec["TaskTemplate"], container_of(spec)
        outer = spec.pop("Networks", None)
        attachments = template.get("Networks") or outer or ()
        pairs = zip(attachments, self.network_names(service), strict=True)
        if attachments:
            template["Networks"] = [attachment | {"Target": name} for attachment, name in pairs]
        for kind in ("Secret", "Config"):
            for reference in container.get(f"{kind}s") or ():
                key = f"{kind.lower()} {reference[f'{kind}Name']}"
                reference[f"{kind}ID"] = ids.get(key, reference[f"{kind}ID"])
        if pushed := self.survey.record.images.get(service.image):
            container["Image"], template["Placement"]["Platforms"] = pushed
        return spec


def with_former_ports(spec: Json, service: SwarmService) -> Json:
    """A spec with the published ports that the Swarm assigned, so that the cluster keeps them."""
    if not (ports := (spec.get("EndpointSpec") or {}).get("Ports")):
        return spec

    def key(port: Json) -> tuple[int, str, str]:
        return port["TargetPort"], port.get("Protocol", "tcp"), port.get("PublishMode", "ingress")

    named = {port.get("PublishedPort") for port in ports}
    chosen = {
        key(port): {"PublishedPort": port["PublishedPort"]}
        for port in service.ports
        if port.get("PublishedPort") and port["PublishedPort"] not in named
    }
    fixed = [p if p.get("PublishedPort") else p | chosen.pop(key(p), {}) for p in ports]
    return spec | {"EndpointSpec": spec["EndpointSpec"] | {"Ports": fixed}}
