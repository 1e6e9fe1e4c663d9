"""Reads the Swarm, the cluster and their machines, and stores the record of an import."""

import base64
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress

import msgspec

from swarmlet.cli.app import App
from swarmlet.cli.errors import CliError
from swarmlet.cli.service import edit, registry
from swarmlet.cli.stacks.idempotent import remove_if_present
from swarmlet.cli.swarm_import import helpers
from swarmlet.cli.swarm_import.core import data
from swarmlet.cli.swarm_import.core.facts import (
    ClusterState,
    ImportChoices,
    ImportRecord,
    ImportSurvey,
    MachineFacts,
)
from swarmlet.cli.swarm_import.core.plan import is_everywhere
from swarmlet.cli.swarm_import.core.swarm import HELPER_LABEL, SwarmService, SwarmState, is_usable
from swarmlet.cli.swarm_import.helpers import MachineSession
from swarmlet.cli.swarm_import.images import pushed_tags
from swarmlet.cli.swarm_import.services import list_tasks
from swarmlet.client.api import Client, RemoteError, encode_filters
from swarmlet.client.objects import (
    get_editable,
    list_objects,
    write_spec,
)
from swarmlet.client.system import get_swarm
from swarmlet.client.typed import ask, decode
from swarmlet.errors import SwarmletError
from swarmlet.model.api.docker.base import Created
from swarmlet.model.api.docker.files import CONFIGS, SECRETS, ApiFile
from swarmlet.model.api.docker.networks import ApiNetwork
from swarmlet.model.api.docker.nodes import NODES, ApiNode
from swarmlet.model.api.docker.services import ApiService
from swarmlet.model.api.volumes import LIST_VOLUMES, VolumeListQuery
from swarmlet.model.command_records import IMPORT_PREFIX, STOPPED_LABEL
from swarmlet.model.compose_projects import COPYING_LABEL
from swarmlet.model.json_types import Json
from swarmlet.model.system_paths import is_system_path


def _list(client: Client, kind: str) -> list[Json]:
    """The objects of a kind in the order of their names, without the temporary ones."""
    query = encode_filters(scope=["swarm"]) if kind == "networks" else None
    items = client.get(f"/{kind}", query) or ()
    kept = (i for i in items if HELPER_LABEL not in (i.get("Spec", i).get("Labels") or {}))
    return sorted(kept, key=lambda item: str(item.get("Spec", item)["Name"]))


def read_swarm(client: Client) -> SwarmState:
    services, by_service = _list(client, "services"), defaultdict(list)
    for task in list_tasks(client):
        by_service[task.service_id].append(task)
    networks = {network["Id"]: network for network in _list(client, "networks")}
    for service in services:  # the list leaves out the Swarm's host and bridge
        spec = service["Spec"]
        for attachment in spec["TaskTemplate"].get("Networks") or spec.get("Networks") or ():
            target = attachment["Target"]
            if target not in networks and (network := client.find(f"/networks/{target}")):
                networks[target] = network
    return SwarmState(
        cluster=client.get("/swarm") | {"JoinTokens": None},
        manager_id=client.get("/info")["Swarm"]["NodeID"],
        nodes={node.id: node for node in list_objects(client, NODES)},
        services=tuple(SwarmService.parse(s, by_service[s["ID"]]) for s in services),
        tasks=tuple(task for service in services for task in by_service[service["ID"]]),
        networks=networks,
        secrets=tuple(_list(client, "secrets")),
        configs=tuple(_list(client, "configs")),
    )


def read_cluster(client: Client) -> ClusterState:
    services = {s.spec.name: s for s in decode(_list(client, "services"), list[ApiService])}
    networks = {n.name: n for n in decode(_list(client, "networks"), list[ApiNetwork])}
    secrets = {s.spec.name: s for s in decode(_list(client, "secrets"), list[ApiFile])}
    configs = {c.spec.name: c for c in decode(_list(client, "configs"), list[ApiFile])}
    users = defaultdict[str, set[str]](set)
    for volume in ask(client, LIST_VOLUMES, VolumeListQuery()).volumes:
        users[volume.name].update(services.keys() & volume.services)
    tags = pushed_tags(client)
    nodes = {node.id: node for node in list_objects(client, NODES)}
    has_autolock = get_swarm(client).has_autolock
    return ClusterState(nodes, has_autolock, services, networks, secrets, configs, users, tags)


class RecordStore:
    """Keeps an import's ``record`` in a config of the cluster, which each change replaces."""

    def __init__(self, client: Client, source_id: str) -> None:
        self._client, self._prefix = client, f"{IMPORT_PREFIX}{source_id}."
        configs = {
            int(number): config
            for config in list_objects(client, CONFIGS)
            if config.spec.name.startswith(self._prefix)
            if (number := config.spec.name.removeprefix(self._prefix)).isdecimal()
        }
        self._saved_id = ""
        self._ids = {number: config.id for number, config in configs.items()}
        self.exists = bool(configs)
        text = configs[max(configs)].spec.data if configs else None
        self.record = msgspec.json.decode(base64.b64decode(text or "") or b"{}", type=ImportRecord)

    def save(self) -> None:
        """Store the record. Of two runs at once, the second to save fails."""
        number = max(self._ids, default=0) + 1
        text = base64.b64encode(msgspec.json.encode(self.record)).decode()
        is_copying = self.record.project and self.record.places and not self.record.started
        labels = {COPYING_LABEL: self.record.project} if is_copying else {}
        body = {"Name": f"{self._prefix}{number}", "Data": text, "Labels": labels}
        created = decode(self._client.post("/configs/create", body), Created)
        self.remove()
        self._ids = {number: created.id}
        self._saved_id = created.id

    def note_stop(self) -> None:
        """Label the import's record as stopped, so that the cluster knows of it at once."""
        if not self._saved_id:
            return
        with suppress(SwarmletError):
            config = get_editable(self._client, CONFIGS, self._saved_id)
            labels = config.details.spec.labels | {STOPPED_LABEL: ""}
            write_spec(self._client, CONFIGS, config.details, config.spec_json | {"Labels": labels})

    def remove(self) -> None:
        for _, ident in sorted(self._ids.items()):
            remove_if_present(self._client, f"/configs/{ident}")


def all_records(client: Client) -> list[RecordStore]:
    names = (config.spec.name for config in list_objects(client, CONFIGS))
    return [
        RecordStore(client, name.split(".")[1]) for name in names if name.startswith(IMPORT_PREFIX)
    ]


def _mounted(swarm: SwarmState, nodes: Collection[ApiNode]) -> set[str]:
    """The volumes and paths that services may mount on these nodes."""
    names = set()
    for service in swarm.services:
        for mount in service.mounts:
            slots = data.slots_of(service, mount)
            names |= {data.mount_source(service, mount, n, slot) for n in nodes for slot in slots}
            driver = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
            names.add(data.bound_path(driver.get("Options")))
    return names - {""}


def examine(machine: MachineSession, images: Collection[str], mounted: set[str]) -> MachineFacts:
    """Examine a machine. Adds the paths that its mounted volumes bind to ``mounted``."""
    info, volumes = machine.engine("/info"), {}
    for volume in machine.engine("/volumes")["Volumes"] or ():
        name, facts = volume["Name"], {"kind": "shared", "size": 0}
        if data.is_plain(volume):
            path = volume["Mountpoint"]
            facts = machine.call("measure", path=path, size=name in mounted, is_volume=True)
        elif name in mounted:
            mounted.add(data.bound_path(volume.get("Options")))
        volumes[name] = volume | facts
    return MachineFacts(
        volumes=volumes,
        paths={
            path: machine.call("measure", path=path, size=not is_system_path(path))
            for path in mounted
            if path.startswith("/")
        },
        images={name: image for name in images if (image := machine.image(name))},
        containers=tuple(machine.engine("/containers/json?size=1")),
        plugins=tuple(p.removesuffix(":latest") for p in info["Plugins"].get("Volume") or ()),
        free=machine.call("measure", path=info["DockerRootDir"], size=False)["free"],
        swarm_node_id=(info.get("Swarm") or {}).get("NodeID", ""),
    )


class MachineSides:
    """The source and the target of an import.

    ``old`` and ``new`` map the nodes of each to their connected machines.
    """

    def __init__(self, app: App, source_id: str, timeout: float | None, *, with_auth: bool) -> None:
        self.app, self.with_auth = app, with_auth
        #: Seconds for tasks to run in the cluster; None for no limit.
        self.timeout = timeout
        #: Seconds for tasks to stop, and to run in the Swarm again; None for no limit.
        self.limit = timeout or None
        self.store = RecordStore(app.client, source_id)
        self.old: Mapping[str, MachineSession] = {}
        self.new: Mapping[str, MachineSession] = {}
        self._tasks = ExitStack()

    def connect_cluster(self) -> None:
        nodes = list(filter(is_usable, list_objects(self.app.client, NODES)))
        if not nodes:
            raise CliError("no node of the cluster is ready and active")
        self.app.note("starting temporary tasks in the cluster")
        self.new = helpers.open_cluster(self._tasks, self.app, nodes)

    def disconnect(self) -> None:
        """Remove the temporary tasks of both sides."""
        self.old, self.new = {}, {}
        self._tasks.close()

    def login(self, image: str) -> Mapping[str, str]:
        """The headers with the user's registry login for an image, if logins are to be sent."""
        return edit.registry_headers(image, with_auth=self.with_auth)


class ImportSides(MachineSides):
    """The Docker Swarm that is imported, and the cluster that takes it over."""

    def __init__(self, app: App, swarm: Client, timeout: float | None, *, with_auth: bool) -> None:
        super().__init__(app, swarm.get("/swarm")["ID"], timeout, with_auth=with_auth)
        self.swarm = swarm
        self.unreached: Mapping[str, str] = {}

    def connect_swarm(self, *, writes: bool = False) -> None:
        self.app.note("starting temporary tasks in the Swarm")
        self.old, self.unreached = helpers.open_swarm(
            self._tasks, self.app, self.swarm, read_swarm(self.swarm), writes=writes
        )

    def secret_data(self, swarm: SwarmState, secret: Json) -> str:
        """Read the data of a secret of the Swarm, in base64."""
        return str(self.old[swarm.manager_id].call("secret", name=secret["ID"]))

    def survey(self, choices: ImportChoices) -> ImportSurvey:
        swarm, cluster = read_swarm(self.swarm), read_cluster(self.app.client)
        mounted = _mounted(swarm, [*swarm.nodes.values(), *cluster.nodes.values()])
        images = {service.image for service in swarm.services} - {""}
        old = {ident: examine(machine, images, mounted) for ident, machine in self.old.items()}
        new = {ident: examine(machine, images, mounted) for ident, machine in self.new.items()}
        unreached = {
            n: self.unreached.get(n, "it has just joined") for n in swarm.nodes.keys() - old
        }
        survey = ImportSurvey(swarm, cluster, self.store.record, choices, old, new, unreached)
        other = (s for s in swarm.plain_secrets if old and self._has_other_data(survey, s))
        return survey._replace(
            pullable=self._pullable(survey),
            other_secrets=frozenset(secret["Spec"]["Name"] for secret in other),
        )

    def _has_other_data(self, survey: ImportSurvey, secret: Json) -> bool:
        """Whether the cluster's secret of that name has other data; tested by a no-op update."""
        existing = survey.cluster.secrets.get(secret["Spec"]["Name"])
        if existing is None:
            return False
        stored = get_editable(self.app.client, SECRETS, existing.id)
        body = stored.spec_json | {"Data": self.secret_data(survey.swarm, secret)}
        try:
            write_spec(self.app.client, SECRETS, stored.details, body)
        except RemoteError as error:
            if error.status != 400:
                raise
            return True
        return False

    def _pullable(self, survey: ImportSurvey) -> frozenset[str]:
        """The images that a registry gives to the cluster. Local builds are not looked up."""
        logins = {}
        for image in {service.image for service in survey.swarm.services} - {""}:
            held = [facts.images[image] for facts in survey.old.values() if image in facts.images]
            is_local = held and not any(details.get("RepoDigests") for details in held)
            if not (is_local or is_everywhere(survey, image)):
                logins[image] = self.login(image)
        return frozenset(
            image
            for image, answer in registry.resolve_digests(self.app, logins).items()
            if isinstance(answer, registry.PinnedImage) and not answer.is_pushed
        )
