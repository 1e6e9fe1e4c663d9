"""The initial state of a new cluster."""

from random import Random

from swarmlet.api.backend import InitRequest
from swarmlet.model.specs import CaConfig, ClusterSpec
from swarmlet.node.bootstrap import bootstrap_cluster
from swarmlet.runtime.clock import Instant
from swarmlet.state import fsm
from swarmlet.state.commands import FORMAT, Batch
from swarmlet.state.store import Store


def founded(request: InitRequest, *subnets: str) -> Store:
    now = Instant(1_763_814_522_422_455_520)
    cluster = bootstrap_cluster(
        request, "10.66.0.2:2377", subnets=subnets, now=lambda: now, rng=Random(1)
    )
    store = Store()
    outcomes = fsm.apply(store, Batch(FORMAT, now, cluster.commands), 1)
    assert outcomes == [None, None, None]
    return store


def ingress_subnet(store: Store) -> str:
    network = store.network_by_name("ingress")
    assert network is not None
    assert network.spec.ingress
    return network.subnet


def test_ingress_network_avoids_the_subnets_of_the_first_host():
    assert ingress_subnet(founded(InitRequest())) == "10.76.0.0/24"
    assert ingress_subnet(founded(InitRequest(), "10.76.9.0/24")) == "10.77.0.0/24"


def test_init_options_set_the_address_pool_subnet_size_and_data_port():
    request = InitRequest(address_pools=("172.30.0.0/16",), subnet_size=26, data_port=7789)
    store = founded(request)
    assert ingress_subnet(store) == "172.30.0.0/26"
    assert store.cluster is not None
    assert (store.cluster.subnet_size, store.cluster.data_port) == (26, 7789)


def test_init_succeeds_on_a_host_whose_subnet_covers_the_whole_pool():
    assert ingress_subnet(founded(InitRequest(), "10.0.0.0/8")) == "10.76.0.0/24"


def test_new_cluster_keeps_the_given_ca_config():
    """The CA config includes ``force_rotate``, a counter that clients increment."""
    config = CaConfig(node_cert_expiry=7_776_000_000_000_000, force_rotate=6)
    cluster = founded(InitRequest(spec=ClusterSpec(ca_config=config))).cluster
    assert cluster is not None
    assert cluster.spec.ca_config == config
