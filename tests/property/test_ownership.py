"""No request of one stack's deployer touches what another stack made, uses or was granted.

Stacks with overlapping names come and go in a random order, through the real API. The test keeps
its own record of who did what, and judges each request that succeeds by that.
"""

from collections import Counter, defaultdict
from random import Random
from types import SimpleNamespace

import pytest
from swarmlet.api.access import policy
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import NotAllowed
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.features.volumes.client import VOLUME
from swarmlet.model.access.roles import LOCAL_ADMIN, Caller, ClientRole
from swarmlet.model.naming import STACK_LABEL
from swarmlet.model.specs import stack_of
from swarmlet.model.volumes.requests import NodeVolume, RemoveVolumes, VolumeReply
from swarmlet.state import claims

from tests.fakes.backend import FakeBackend
from tests.fakes.deployers import grant, shop_json, upgrade_nodes, volume, withdraw_all
from tests.fakes.engine import fake_engine
from tests.fakes.nodes import NodeNetwork
from tests.unit.api.access.stacks import script
from tests.unit.api.http_client import ask_as

STACKS = ("blog", "blog_prod", "shop")
NAMES = ("blog_a", "blog_prod_a", "blog_prod_b", "shop_a")
CHOICES = dict.fromkeys(("volume", "network", "secret", "config", "image"), NAMES) | {
    "host": ("a.example.com", "a.b.example.com", "*.b.example.com", "*.example.com"),
    "backup": ("/srv", "/srv/a", "/srv/a/b"),
}
OBJECTS = ("network", "secret", "config")


def covers(value, name):
    is_below = name.endswith(value[1:]) if value[0] == "*" else name.startswith(f"{value}/")
    return value == name or is_below


class Story:
    def __init__(self, engine, seed):
        self.rng, self.backend = Random(seed), FakeBackend(works=True)
        self.store = self.backend.store
        self.api = Api(self.backend, EngineHttpClient(unix_connector(engine.path)), FEATURE_ROUTES)
        self.backend.engine_socket = engine.path
        self.backend.apply(*upgrade_nodes(self.store))
        self.backend.node_calls.directory = NodeNetwork(None, *(n.id for n in self.store.nodes()))
        self.backend.node_calls.replies[VOLUME] = self.answer_as_node
        claims.record_stacks(self.store, ("blog", "shop"))
        self.volumes, self.done = set(), Counter()
        #: By kind and name: the stacks that have used a thing, the first one first.
        self.used = defaultdict(list)
        #: The kind and name of the thing that each present service uses.
        self.services = {}
        self.labels = {}

    def answer_as_node(self, request):
        if isinstance(request, RemoveVolumes):
            self.volumes -= set(request.names)
            return VolumeReply()
        names = (name for name in sorted(self.volumes) if request.name in {"", name})
        return VolumeReply(volumes=tuple(NodeVolume(name=name) for name in names))

    def granted(self, kind):
        return [(s, v) for s, g in self.store.grants.items() for v in g.values.get(kind, ())]

    def require_own(self, stack, kind, name):
        """Check that the stack used the object first, or that no other stack has a grant for it."""
        if kind in {"host", "backup"}:
            own = max((v for s, v in self.granted(kind) if s == stack and covers(v, name)), key=len)
            used = [(s, n) for (k, n), stacks in self.used.items() for s in stacks if k == kind]
            for other, value in (*self.granted(kind), *used) if own != name else ():
                assert other == stack or not covers(value, name) or covers(value, own)
        elif (kind, name) in self.labels:
            assert self.labels[kind, name] == stack
        elif kind not in OBJECTS and self.used[kind, name]:
            assert [s for s in self.used[kind, name] if s][:1] == [stack]
        else:
            assert all(s == stack for s, value in self.granted(kind) if value == name)
            was_there = any("blog_prod" in stacks for stacks in self.used.values())
            assert not (stack == "blog" and was_there and name.startswith("blog_prod_"))
        assert kind in {"host", "backup"} or (kind, name) in self.labels or name.startswith(stack)

    def require_usable(self, stack, kind, name):
        if (stack, name) not in self.granted(kind):
            self.require_own(stack, kind, name)

    async def send(self, caller, method, path, body=None):
        reply = await ask_as(self.api, caller, method, path, body)
        assert reply.status < 500, reply.body
        return reply.status < 300

    def spec(self, stack, kind, name):
        fields = {"labels": {STACK_LABEL: stack}}
        if kind in {"secret", "config"}:
            stored, noun = getattr(self.store, f"{kind}s").by_name(name), kind.title()
            file = {f"{noun}ID": stored.id if stored else "x", f"{noun}Name": name}
            file["File"] = {"Name": "f", "UID": "0", "GID": "0"}
            fields["container"] = {f"{noun}s": [file]}
        elif kind == "network":
            fields["template"] = {"Networks": [{"Target": name}]}
        elif kind == "host":
            route = {"hosts": name, "port": "80", "tls": "off", "path": f"/{self.store.index}"}
            fields["labels"] |= {f"swarmlet.http.{key}": value for key, value in route.items()}
        elif kind == "backup":
            fields["labels"] |= {"swarmlet.backup.to": name}
            fields["labels"] |= {"swarmlet.backup.secret": f"{stack or 'admin'}_restic"}
        else:
            fields["container"] = volume(name) if kind == "volume" else {"Image": name}
        return shop_json(f"{stack or 'admin'}_s{self.store.index}", **fields)

    async def use(self, caller, stack, kind, name):
        spec = self.spec(stack, kind, name)
        if not await self.send(caller, "POST", "/services/create", spec):
            return False
        if not caller.is_admin:
            self.require_usable(stack, kind, name)
        self.used[kind, name].append(stack)
        self.services[spec["Name"]] = kind, name
        self.volumes |= {name} if kind == "volume" else set()
        return True

    async def make(self, caller, stack, kind, name):
        if kind == "image":
            call = SimpleNamespace(caller=caller, unfiltered=self.backend)
            try:
                policy.require_repository(call, name)
            except NotAllowed:
                return False
        else:
            body = {"Name": name, "Labels": {STACK_LABEL: stack}}
            body |= {"Driver": "overlay"} if kind == "network" else {"Data": "YQ=="}
            if kind not in OBJECTS or not await self.send(caller, "POST", f"/{kind}s/create", body):
                return False
        if not caller.is_admin:
            self.require_usable(stack, kind, name)
        self.labels |= {(kind, name): stack} if kind in OBJECTS else {}
        return True

    async def remove(self, caller, stack, kind, name):
        path = f"/swarmlet/volumes/{name}" if kind == "volume" else f"/{kind}s/{name}"
        if kind not in {"volume", *OBJECTS} or not await self.send(caller, "DELETE", path):
            return False
        if not caller.is_admin:
            self.require_own(stack, kind, name)
            users = (s for s, thing in self.services.items() if thing == (kind, name))
            assert {stack_of(self.store.service_by_name(s).spec) for s in users} <= {stack}
            assert {s for s, value in self.granted(kind) if value == name} <= {stack}
        self.labels.pop((kind, name), None)
        return True

    async def see(self, caller, stack, kind, name):
        if kind != "volume" or not await self.send(caller, "GET", f"/swarmlet/volumes/{name}"):
            return False
        assert caller.is_admin or [s for s in self.used[kind, name] if s][:1] == [stack]
        return True

    async def remove_stack(self, caller, stack, _kind, _name):
        for service in list(self.store.services()):
            is_own, name = stack_of(service.spec) == stack, service.spec.name
            if (is_own or not caller.is_admin) and await self.send(
                caller, "DELETE", f"/services/{name}"
            ):
                assert is_own
                del self.services[name]
        return stack and await self.send(caller, "DELETE", f"/swarmlet/stacks/{stack}/deployments")

    async def step(self, kind):
        rng = self.rng
        stack = rng.choice(STACKS)
        name, caller = rng.choice(CHOICES[kind]), deployer_of(stack)
        if rng.random() < (0.3 if kind in {"host", "backup"} else 0.1):
            is_added = rng.random() < 0.8
            change = grant(self.store, f"--{kind} {name}", stack)
            self.backend.apply(change if is_added else withdraw_all(self.store, stack))
            return
        if rng.random() < 0.25:
            caller, stack = LOCAL_ADMIN, rng.choice((*STACKS, ""))
        action = rng.choice(
            (self.use, self.use, self.make, self.remove, self.see, self.remove_stack)
        )
        if await action(caller, stack, kind, name) and not caller.is_admin:
            self.done[action.__name__, kind] += 1


def deployer_of(stack):
    return Caller(role=ClientRole.DEPLOYER, name=f"{stack}-ci", stacks=(stack,))


@pytest.mark.parametrize("kind", CHOICES)
async def test_no_request_of_a_deployer_touches_an_object_of_another_stack(tmp_path, kind):
    done = Counter()
    async with fake_engine(tmp_path / "engine.sock") as engine:
        script(engine, "/networks", [])
        for seed in range(12):
            story = Story(engine, seed)
            for _ in range(50):
                await story.step(kind)
            done += story.done
    wanted = {"use"} | ({"make", "remove"} if kind in OBJECTS else set())
    wanted |= {"volume": {"remove", "see"}, "image": {"make"}}.get(kind, set())
    assert all(done[action, kind] for action in wanted), done
