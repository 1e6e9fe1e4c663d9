"""Garbage never crashes the API: it is accepted as valid, or refused."""

from contextlib import suppress
from pathlib import Path

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.api.core import bodies, filters, network_shapes, shapes
from swarmlet.api.server import Api
from swarmlet.engine.connection import unix_connector
from swarmlet.engine.core import attachments
from swarmlet.engine.core.networks import Endpoint
from swarmlet.engine.http import EngineHttpClient
from swarmlet.errors import FailedPrecondition, InvalidInput
from swarmlet.features.all import FEATURE_ROUTES
from swarmlet.model.networks import NetworkSpec
from swarmlet.model.objects import Network, Service
from swarmlet.model.specs import ClusterSpec, ServiceSpec
from swarmlet.model.validate.network import network_problems
from swarmlet.model.validate.specs import cluster_problems, service_problems
from swarmlet.runtime.clock import Instant
from swarmlet.state.commands import PutNetwork, PutService, decode, encode
from swarmlet.state.store import Store

from tests.fakes.backend import FakeBackend
from tests.unit.api.http_client import ask

KEYS = st.sampled_from(
    [
        "Name", "labels", "TaskTemplate", "ContainerSpec", "Image", "Env", "Mounts", "Target",
        "Type", "Mode", "Replicated", "Replicas", "EndpointSpec", "Ports", "TargetPort",
        "Resources",
        "Limits", "NanoCPUs", "Healthcheck", "Test", "Placement", "Constraints", "UpdateConfig",
        "MaxFailureRatio", "Raft", "CAConfig", "NodeCertExpiry", "ForceUpdate", "Sysctls", "Init",
        "Networks", "Aliases", "PublishedPort",
    ]
)  # fmt: skip

LEAVES = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(), st.text(max_size=20), st.just("bind")
)

JSON = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.dictionaries(st.one_of(KEYS, st.text(max_size=5)), inner, max_size=6),
    ),
    max_leaves=30,
)

# Nearly valid container bodies with networks, with arbitrary values in any field.
CONTAINERS = st.fixed_dictionaries(
    {},
    optional={
        "Hostname": LEAVES,
        "Labels": JSON,
        "HostConfig": JSON
        | st.fixed_dictionaries({"NetworkMode": LEAVES, "Dns": st.lists(LEAVES) | LEAVES}),
        "networkingconfig": JSON
        | st.fixed_dictionaries(
            {
                "EndpointsConfig": JSON
                | st.dictionaries(
                    st.text(max_size=5),
                    JSON | st.fixed_dictionaries({"IPAMConfig": JSON, "Aliases": JSON}),
                )
            }
        ),
    },
)


@given(JSON)
def test_any_json_is_accepted_as_a_valid_service_or_refused(value):
    """An accepted spec can be encoded for the log and shown."""
    try:
        spec = bodies.decode_body(msgspec.json.encode(value), ServiceSpec)
    except InvalidInput:
        return
    if not service_problems(spec):
        service = Service(id="x", spec=shapes.strip_client_defaults(spec))
        decode(encode((PutService(service=service, expect=0),), Instant(1)))
        msgspec.json.encode(shapes.api_service(service, Store(), with_defaults=True))


RANGES = st.one_of(
    st.ip_addresses(v=4).map(str),
    st.builds("{}/{}".format, st.ip_addresses(), st.integers(0, 33)),
    st.sampled_from(
        ["", "10.9.0.0/24", "10.9.0.0/29", "10.9.0.1", "10.9.0.128/25", "10.9.0.9/32", "10/8"]
    ),
)


@given(RANGES, RANGES, RANGES, st.dictionaries(st.sampled_from("ab"), RANGES))
def test_any_addresses_are_accepted_as_a_valid_network_or_refused(
    subnet, ip_range, gateway, others
):
    """The state machine can apply an accepted network."""
    config = {
        "Subnet": subnet,
        "IPRange": ip_range,
        "Gateway": gateway,
        "AuxiliaryAddresses": others,
    }
    body = {"Name": "ov", "Driver": "overlay", "IPAM": {"Config": [config]}}
    spec = bodies.decode_body(msgspec.json.encode(body), NetworkSpec)
    if not network_problems(spec):
        backend = FakeBackend()
        with suppress(FailedPrecondition):
            backend.apply(PutNetwork(network=Network(id="n", spec=spec)))
            network = backend.store.network("n")
            assert network is not None
            msgspec.json.encode(network_shapes.api_network(network))


# Nearly valid secrets and configs, with arbitrary values in any field.
FILES = JSON | st.fixed_dictionaries(
    {"Name": st.just("one"), "Data": st.sampled_from(["eA==", "eA", "-_", "="]) | LEAVES},
    optional={"Labels": JSON, "Driver": JSON, "Templating": JSON},
)


@given(FILES)
async def test_any_json_is_accepted_as_a_valid_secret_or_refused(value):
    for kind in ("secrets", "configs"):
        backend = FakeBackend()
        api = Api(backend, EngineHttpClient(unix_connector(Path("/nonexistent"))), FEATURE_ROUTES)
        reply = await ask(api, "POST", f"/{kind}/create", value)
        assert reply.status in {201, 400}
        assert (reply.status == 400) is ((await ask(api, "GET", f"/{kind}")).json == [])


@given(JSON)
def test_any_json_is_accepted_as_a_valid_cluster_spec_or_refused(value):
    with suppress(InvalidInput):
        spec = bodies.decode_body(msgspec.json.encode(value), ClusterSpec)
        if not cluster_problems(spec):
            msgspec.json.encode(shapes.cluster_spec_to_json(spec))


@given(CONTAINERS)
def test_any_container_body_can_be_parsed_for_networks(body):
    """Invalid parts are passed on unchanged, for the engine to refuse."""
    names = {name: name for name in attachments.requested_networks(body)}
    attachments.requested_hostname(body)
    endpoint = Endpoint("f" * 64, "10.9.0.5", "10.9.0.1", "front")
    for name in names:
        requested = attachments.requested_endpoint(body, name)
        msgspec.json.encode((requested.address, requested.aliases))
        own, _ = attachments.create_body(body, ident="c", names=names, endpoints={name: endpoint})
        assert own["HostConfig"]["Dns"] == ["10.9.0.1"]
        msgspec.json.encode(own)


@given(st.binary(max_size=200))
def test_any_bytes_are_decoded_as_json_or_refused(data):
    with suppress(InvalidInput):
        bodies.decode_body(data, ServiceSpec)


@given(st.one_of(st.text(max_size=100), JSON.map(lambda v: msgspec.json.encode(v).decode())))
def test_any_filter_is_understood_or_refused(text):
    view = FakeBackend().view()
    for known, matching in (
        (filters.NODE_FILTERS, filters.filter_nodes),
        (filters.SERVICE_FILTERS, filters.filter_services),
        (filters.TASK_FILTERS, filters.filter_tasks),
    ):
        with suppress(InvalidInput):
            list(matching(view, filters.parse_filters(text, known)))
