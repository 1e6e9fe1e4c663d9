"""Two stacks with one object of each kind, and callers with rights to the first one."""

import base64

import msgspec
from msgspec.structs import replace
from swarmlet.api.server import Api
from swarmlet.engine.core.convert import SERVICE_LABEL, TASK_LABEL
from swarmlet.features.problems.anonymous_files import FIND
from swarmlet.features.volumes.client import VOLUME
from swarmlet.model.access.roles import Caller, ClientRole
from swarmlet.model.images.store import ImageReference
from swarmlet.model.json_types import Json
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.objects import StoredImage
from swarmlet.model.volumes.records import VolumeGroup
from swarmlet.model.volumes.requests import NodeVolume, VolumeReply
from swarmlet.state.commands import PutImage, ReplaceVolumeGroups

from tests.fakes.backend import FakeBackend
from tests.fakes.engine import FakeEngine, Visit
from tests.fakes.nodes import NodeNetwork
from tests.unit.api.http_client import ask

DEPLOYER = Caller(name="ci", role=ClientRole.DEPLOYER, stacks=("shop",))
VIEWER = Caller(name="ann", role=ClientRole.VIEWER, stacks=("shop",))
VIEWER_OF_ALL = Caller(name="monitor", role=ClientRole.VIEWER)

#: Part of every value of a variable, a driver's option, a config and a secret.
VALUE = "hunter2"
DATA = base64.b64encode(VALUE.encode()).decode()

#: The container of each stack's service ``web``, and one that belongs to no task.
CONTAINERS = {"shop": "a" * 64, "bank": "b" * 64, "plain": "d" * 64}
EXEC = "e" * 64


def service_body(stack: str, name: str = "web", **container: Json) -> Json:
    return {
        "Name": f"{stack}_{name}",
        "Labels": {STACK_LABEL: stack},
        "TaskTemplate": {"ContainerSpec": {"Image": f"{stack}_web:1", **container}},
    }


async def _post(api: Api, path: str, body: Json) -> Json:
    reply = await ask(api, "POST", path, body)
    assert reply.status < 300, reply.body
    return reply.json


async def deploy(api: Api, backend: FakeBackend, stack: str) -> dict[str, str]:
    """Deploy a stack as an admin, and update it once. Returns the IDs of its objects by name."""
    labels, ids = {STACK_LABEL: stack}, {}
    for kind in ("secret", "config"):
        body = {"Name": f"{stack}_{kind}", "Labels": labels, "Data": DATA}
        ids[body["Name"]] = (await _post(api, f"/{kind}s/create", body))["ID"]
    body = {"Name": f"{stack}_net", "Driver": "overlay", "Labels": labels}
    ids[body["Name"]] = (await _post(api, "/networks/create", body))["Id"]
    job = service_body(stack, "job", Env=[f"TOKEN={VALUE}"]) | {"Mode": {"ReplicatedJob": {}}}
    job["Labels"] = labels | {"swarmlet.schedule": "0 3 * * *"}
    ids[job["Name"]] = (await _post(api, "/services/create", job))["ID"]
    web = service_body(stack, Env=[f"PASSWORD=old-{VALUE}"])
    web["TaskTemplate"] |= {
        "Networks": [{"Target": f"{stack}_net"}],
        "LogDriver": {"Name": "json-file", "Options": {"max-size": f"10m{VALUE}"}},
    }
    ident = ids[web["Name"]] = (await _post(api, "/services/create", web))["ID"]
    web["TaskTemplate"]["ContainerSpec"]["Env"] = [f"PASSWORD=new-{VALUE}"]
    await _post(
        api, f"/services/{ident}/update?version={backend.store.service(ident).written}", web
    )
    [task] = backend.store.active_tasks(ident)
    container = replace(task.status.container, container_id=CONTAINERS[stack])
    backend.store.put_task(replace(task, status=replace(task.status, container=container)))
    ids[task.name] = task.id
    group = VolumeGroup(names=(f"{stack}_data",), primary=task.node_id, owners=((ident, 1),))
    digest = f"sha256:{CONTAINERS[stack]}"
    repository = ImageReference.parse(f"{stack}_web").repository
    image = StoredImage(
        id=f"{repository}@{digest}",
        media_type="application/vnd.oci.image.manifest.v1+json",
        blobs={digest: 1},
        tags=("1",),
        holders=(task.node_id,),
    )
    backend.apply(ReplaceVolumeGroups(expect={}, groups=(group,)), PutImage(image=image))
    return ids


def script_nodes(backend: FakeBackend, engine: FakeEngine) -> None:
    """Let the engine report the containers, and the nodes the volumes, of both stacks."""
    backend.engine_socket = engine.path
    volumes = [
        NodeVolume(name="shop_data", labels={STACK_LABEL: "shop"}),
        NodeVolume(name="bank_data", labels={STACK_LABEL: "bank"}),
        NodeVolume(name="shop_bank_data", labels={STACK_LABEL: "shop_bank"}),
    ]

    def list_volumes(request: Json) -> VolumeReply:
        name = getattr(request, "name", "")
        return VolumeReply(volumes=tuple(v for v in volumes if name in {"", v.name}))

    backend.node_calls.directory = NodeNetwork(None, *(n.id for n in backend.store.nodes()))
    backend.node_calls.replies[VOLUME] = list_volumes
    backend.node_calls.replies[FIND] = lambda _: [(ident, "/db") for ident in CONTAINERS.values()]
    summaries, events = [], []
    for stack, ident in CONTAINERS.items():
        labels = {STACK_LABEL: stack}
        if task := backend.store.task_by_container(ident):
            labels[TASK_LABEL] = task.id
            labels[SERVICE_LABEL] = task.service_id
        summaries.append({"Id": ident, "Names": [f"/{stack}"], "Labels": labels})
        actor = {"ID": ident, "Attributes": labels}
        events.append({"Type": "container", "Action": f"exec_start: login {VALUE}", "Actor": actor})
        details = {
            "Id": ident,
            "Config": {"Env": [f"PASSWORD={VALUE}"], "Labels": labels},
            "HostConfig": {
                "LogConfig": {"Config": {"splunk-token": VALUE}},
                "Mounts": [{"VolumeOptions": {"DriverConfig": {"Options": {"o": VALUE}}}}],
            },
        }
        for reference in (ident, ident[:3]):
            script(engine, f"/containers/{reference}/json", details)
        for action in ("logs", "stats", "archive"):
            script(engine, f"/containers/{ident}/{action}", {"Of": stack})
        script(engine, f"/containers/{ident}/exec", {"Id": EXEC})
    script(engine, f"/exec/{EXEC}/start", {})
    script(engine, "/containers/json", summaries)
    script(engine, "/networks", [])
    script(engine, "/events", b"\n".join(map(msgspec.json.encode, events)))


def script(engine: FakeEngine, path: str, body: Json) -> None:
    async def answer(visit: Visit) -> None:
        await visit.read_body()
        await visit.answer(200, body if isinstance(body, bytes) else msgspec.json.encode(body))

    engine.scripts[f"/v1.41{path}"] = answer
