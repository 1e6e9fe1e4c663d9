"""Which addresses a DNS name resolves to, for each client."""

import random

import pytest
from dns.rdatatype import AAAA
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from swarmlet.model.forwarding import ForwardingRecord, Reachability
from swarmlet.net.plan.dns_names import (
    ANY,
    PTR,
    TASK_TTL,
    VIP_TTL,
    A,
    DnsAnswer,
    DnsAnswerKind,
    DnsClient,
    DnsIndex,
    random_sample,
)

from tests.unit.net.records import network, peer, plain, service, tables, task

FRONT = network("front", "10.0.1.0/24")
BACK = network("back", "10.0.2.0/24")
WEB = service("web", "front=10.0.1.100 www")
WEB_1 = task("web.1.aa", "front=10.0.1.11", "back=10.0.2.11")
WEB_2 = task("web.2.ab", "front=10.0.1.12", node=2)
DB = service("db", "back=10.0.2.100")
DB_1 = task("db.1.ba", "back=10.0.2.21", hostname="db-1")
LONE = task("lone.1.zz", "front=10.0.1.99")
SMALL = (FRONT, BACK, WEB, WEB_1, WEB_2, DB, DB_1, LONE)
MX, TXT = 15, 16


def client_at(names: DnsIndex, address: str) -> DnsClient:
    client = names.find_client(address)
    assert client is not None, address
    return client


def look_up(
    *records: ForwardingRecord, by: str = "10.0.1.99", name: str, rtype: int = A
) -> DnsAnswer:
    names = DnsIndex(tables(*records))
    return names.lookup(client_at(names, by), name, rtype)


def addresses(*records: ForwardingRecord, by: str = "10.0.1.99", name: str) -> set[str]:
    answer = look_up(*records, by=by, name=name)
    assert answer.kind in (DnsAnswerKind.ADDRESSES, DnsAnswerKind.EMPTY), answer
    return set(answer.addresses)


# --- services -----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["web", "WEB", "wEb", "www", "web.front", "www.FRONT"])
def test_service_names_and_aliases_mean_the_virtual_address(name):
    assert look_up(*SMALL, name=name) == DnsAnswer(
        DnsAnswerKind.ADDRESSES, ("10.0.1.100",), ttl=VIP_TTL
    )


@pytest.mark.parametrize("name", ["tasks.web", "Tasks.Web", "tasks.www", "tasks.web.front"])
def test_tasks_dot_service_resolves_to_the_serving_tasks(name):
    answer = look_up(*SMALL, name=name)
    assert set(answer.addresses) == {"10.0.1.11", "10.0.1.12"}
    assert answer.ttl == TASK_TTL


def test_a_dnsrr_service_resolves_to_its_serving_tasks():
    rr = service("web", "front= www")
    answer = look_up(FRONT, BACK, rr, WEB_1, WEB_2, LONE, name="web")
    assert set(answer.addresses) == {"10.0.1.11", "10.0.1.12"}
    assert answer.ttl == TASK_TTL
    assert addresses(FRONT, BACK, rr, WEB_1, WEB_2, LONE, name="www") == {"10.0.1.11", "10.0.1.12"}


def test_a_task_of_weight_0_is_left_out_of_dnsrr_but_not_of_tasks_dot_service():
    canary = task("web.2.ab", "front=10.0.1.12", weight=0)
    records = (FRONT, BACK, service("web", "front="), WEB_1, canary, LONE)
    assert addresses(*records, name="web") == {"10.0.1.11"}
    assert addresses(*records, name="tasks.web") == {"10.0.1.11", "10.0.1.12"}


def test_service_without_serving_task_keeps_its_virtual_address():
    idle = task("web.1.aa", "front=10.0.1.11", serving=False)
    assert addresses(FRONT, WEB, idle, LONE, name="web") == {"10.0.1.100"}
    assert look_up(FRONT, WEB, idle, LONE, name="tasks.web").kind is DnsAnswerKind.EMPTY


def test_a_dnsrr_service_without_serving_tasks_has_an_empty_answer():
    """If the query were forwarded, it might get a foreign address."""
    assert look_up(FRONT, service("web", "front="), LONE, name="web").kind is DnsAnswerKind.EMPTY


@pytest.mark.parametrize("reach", [Reachability.SUSPECT, Reachability.LOST])
def test_tasks_on_a_node_that_is_not_ready_are_not_resolved(reach):
    assert addresses(*SMALL, peer(2, reach=reach), name="tasks.web") == {"10.0.1.11"}


def test_tasks_on_a_node_without_a_path_are_not_resolved():
    peers = (peer(1, behind_nat=True), peer(2, behind_nat=True))
    assert addresses(*SMALL, *peers, name="tasks.web") == {"10.0.1.11"}


def test_local_tasks_are_resolved_even_if_this_node_is_declared_lost():
    assert "10.0.1.11" in addresses(*SMALL, peer(1, reach=Reachability.LOST), name="tasks.web")


def test_tasks_on_an_unknown_node_are_not_resolved():
    far = task("web.3.ac", "front=10.0.1.13", node=77)
    assert "10.0.1.13" not in addresses(*SMALL, far, name="tasks.web")


def test_services_that_share_an_alias_share_the_answer():
    blue, green = service("blue", "front=10.0.1.50 app"), service("green", "front=10.0.1.51 app")
    assert addresses(FRONT, blue, green, LONE, name="app") == {"10.0.1.50", "10.0.1.51"}


def test_stack_service_has_its_long_and_its_short_name():
    stacked = service("shop_web", "front=10.0.1.50 web")
    assert addresses(FRONT, stacked, LONE, name="web") == {"10.0.1.50"}
    assert addresses(FRONT, stacked, LONE, name="shop_web") == {"10.0.1.50"}


def test_a_name_may_have_dots():
    dotted = service("web", "front=10.0.1.50 www.example.com")
    assert addresses(FRONT, dotted, LONE, name="www.example.com") == {"10.0.1.50"}
    assert addresses(FRONT, dotted, LONE, name="www.example.com.front") == {"10.0.1.50"}


# --- networks -----------------------------------------------------------------------------------


def test_names_in_a_network_that_the_client_is_not_in_are_forwarded_upstream():
    for name in ("db", "tasks.db", "db.back", "db-1", "db.1.ba"):
        assert look_up(*SMALL, name=name).kind is DnsAnswerKind.FOREIGN, name


def test_a_client_in_two_networks_resolves_the_names_of_both():
    assert addresses(*SMALL, by="10.0.1.11", name="db") == {"10.0.2.100"}
    assert addresses(*SMALL, by="10.0.2.11", name="web") == {"10.0.1.100"}


def test_a_client_gets_the_address_in_its_first_network():
    both = service("web", "front=10.0.1.100", "back=10.0.2.101")
    swapped = task("sw.1.sa", "back=10.0.2.77", "front=10.0.1.77")
    records = (FRONT, BACK, both, WEB_1, swapped)
    assert addresses(*records, by="10.0.1.11", name="web") == {"10.0.1.100"}
    assert addresses(*records, by="10.0.1.77", name="web") == {"10.0.2.101"}
    assert addresses(*records, by="10.0.1.77", name="web.front") == {"10.0.1.100"}


def test_a_name_that_is_empty_in_the_first_network_is_looked_up_in_the_next():
    empty, full = service("one", "front= app"), service("two", "back=10.0.2.50 app")
    assert addresses(FRONT, BACK, empty, full, WEB_1, by="10.0.1.11", name="app") == {"10.0.2.50"}


def test_an_unknown_address_in_a_subnet_is_a_client_of_that_network():
    assert addresses(*SMALL, by="10.0.1.200", name="web") == {"10.0.1.100"}
    assert look_up(*SMALL, by="10.0.1.200", name="db").kind is DnsAnswerKind.FOREIGN


def test_an_address_outside_all_networks_is_not_a_client():
    for address in ("192.0.2.1", "10.0.3.1", "127.0.0.1", "no address", "::1"):
        assert DnsIndex(tables(*SMALL)).find_client(address) is None, address


@pytest.mark.parametrize("ingress_name", ["ingress", "ingress-2"])
def test_ingress_networks_have_no_names(ingress_name):
    ingress = network(ingress_name, "10.255.0.0/16", ingress=ingress_name != "ingress")
    a = service("a", f"{ingress_name}=10.255.0.100")
    a_1, b_1 = (
        task("a.1.aa", f"{ingress_name}=10.255.0.11"),
        task("b.1.ba", f"{ingress_name}=10.255.0.12"),
    )
    for name in ("a", "tasks.a", "a.1.aa", f"a.{ingress_name}"):
        assert (
            look_up(ingress, a, a_1, b_1, by="10.255.0.12", name=name).kind is DnsAnswerKind.FOREIGN
        )


def test_attachments_to_an_unknown_network_are_ignored():
    assert addresses(FRONT, WEB, WEB_1, LONE, by="10.0.1.11", name="web") == {"10.0.1.100"}


# --- tasks --------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["db.1.ba", "DB-1", "db-1", "db-1.back", "db.1.ba.back"])
def test_container_and_host_names_mean_their_task(name):
    assert addresses(*SMALL, by="10.0.2.21", name=name) == {"10.0.2.21"}


def test_host_names_resolve_before_their_tasks_serve():
    members = [
        task(f"db.{n}.b{n}", f"back=10.0.2.2{n}", hostname=f"db-{n}", serving=False)
        for n in (1, 2, 3)
    ]
    for n in (1, 2, 3):
        assert addresses(BACK, DB, *members, by="10.0.2.21", name=f"db-{n}") == {f"10.0.2.2{n}"}


def test_of_tasks_with_one_host_name_those_that_serve_are_preferred():
    old = task("db.1.ba", "back=10.0.2.21", hostname="primary")
    new = task("db.1.bb", "back=10.0.2.22", hostname="primary", serving=False)
    assert addresses(BACK, DB, old, new, by="10.0.2.22", name="primary") == {"10.0.2.21"}


def test_service_name_wins_over_host_names():
    impostor = task("x.1.xa", "front=10.0.1.66", "back=10.0.2.66", hostname="web")
    assert addresses(*SMALL, impostor, name="web") == {"10.0.1.100"}


def test_a_task_name_resolves_on_a_suspect_node_but_not_on_a_lost_one():
    assert addresses(*SMALL, peer(2, reach=Reachability.SUSPECT), name="web.2.ab") == {"10.0.1.12"}
    assert (
        look_up(*SMALL, peer(2, reach=Reachability.LOST), name="web.2.ab").kind
        is DnsAnswerKind.FOREIGN
    )


@pytest.mark.parametrize("name", ["box", "host-1", "redis", "box000000000", "box.front"])
def test_a_plain_container_resolves_by_all_its_names_on_any_node(name):
    for node in (1, 2):
        box = plain("box", "front=10.0.1.70 cache redis", hostname="host-1", node=node)
        assert addresses(FRONT, box, LONE, name=name) == {"10.0.1.70"}


@pytest.mark.parametrize("name", ["box", "host-1", "redis", "box000000000"])
def test_plain_container_has_no_names_while_it_does_not_run(name):
    """It can still query: its first query comes before the managers learn that it runs."""
    box = plain("box", "front=10.0.1.70 redis", hostname="host-1", serving=False)
    assert look_up(FRONT, box, LONE, name=name).kind is DnsAnswerKind.FOREIGN
    assert (
        look_up(FRONT, box, LONE, name=reverse("10.0.1.70"), rtype=PTR).kind is DnsAnswerKind.ABSENT
    )
    names = DnsIndex(tables(FRONT, BACK, box, WEB, WEB_1))
    assert client_at(names, "10.0.1.70").networks == ("id-front",)


def test_plain_containers_share_an_alias_unless_a_service_has_that_name():
    first, second = plain("one", "front=10.0.1.70 db"), plain("two", "front=10.0.1.71 db", node=2)
    assert addresses(FRONT, first, second, LONE, name="db") == {"10.0.1.70", "10.0.1.71"}
    served = service("db", "front=10.0.1.100")
    assert addresses(FRONT, first, second, LONE, served, name="db") == {"10.0.1.100"}
    assert look_up(FRONT, first, LONE, name="tasks.db").kind is DnsAnswerKind.FOREIGN
    assert look_up(FRONT, first, LONE, name=reverse("10.0.1.70"), rtype=PTR).name == "one.front"


# --- types --------------------------------------------------------------------------------------


@pytest.mark.parametrize("rtype", [AAAA, MX, TXT, PTR, 64, 65])
def test_known_name_is_empty_for_other_types(rtype):
    assert look_up(*SMALL, name="web", rtype=rtype).kind is DnsAnswerKind.EMPTY


def test_an_any_query_is_answered_with_addresses():
    assert look_up(*SMALL, name="web", rtype=ANY).addresses == ("10.0.1.100",)


@pytest.mark.parametrize("name", ["example.com", "single", "host.docker.internal", "tasks", ""])
def test_unknown_names_are_forwarded(name):
    assert look_up(*SMALL, name=name).kind is DnsAnswerKind.FOREIGN


# --- reverse ------------------------------------------------------------------------------------


def reverse(address: str) -> str:
    return ".".join(reversed(address.split("."))) + ".in-addr.arpa"


@pytest.mark.parametrize(
    ("address", "name"),
    [("10.0.1.100", "web.front"), ("10.0.1.12", "web.2.ab.front"), ("10.0.1.11", "web.1.aa.front")],
)
def test_a_reverse_lookup_returns_the_name_with_its_network(address, name):
    answer = look_up(*SMALL, name=reverse(address), rtype=PTR)
    assert (answer.kind, answer.name) == (DnsAnswerKind.POINTER, name)


def test_reverse_name_leads_back_to_its_address():
    for address in ("10.0.1.100", "10.0.1.12"):
        name = look_up(*SMALL, name=reverse(address), rtype=PTR).name
        assert addresses(*SMALL, name=name) == {address}


@pytest.mark.parametrize("address", ["10.0.1.250", "10.0.1.1", "10.0.2.100", "100.64.0.2"])
def test_a_reverse_lookup_of_other_cluster_addresses_gets_nxdomain(address):
    """A free address, the gateway, an address in another network, and a node's."""
    assert look_up(*SMALL, name=reverse(address), rtype=PTR).kind is DnsAnswerKind.ABSENT


@pytest.mark.parametrize("name", [reverse("192.0.2.1"), "2.1.in-addr.arpa", "x.in-addr.arpa"])
def test_other_reverse_lookups_are_forwarded(name):
    assert look_up(*SMALL, name=name, rtype=PTR).kind is DnsAnswerKind.FOREIGN


# --- who may ask outside ------------------------------------------------------------------------


def test_a_client_with_only_internal_networks_is_never_forwarded():
    inner = network("inner", "10.0.3.0/24", internal=True)
    ingress = network("ingress", "10.255.0.0/16")
    isolated = task("shut.1.sa", "inner=10.0.3.11", "ingress=10.255.0.9")
    half = task("half.1.ha", "inner=10.0.3.12", "front=10.0.1.31")
    records = (inner, FRONT, ingress, isolated, half)
    assert look_up(*records, by="10.0.3.11", name="example.com").kind is DnsAnswerKind.CLOSED
    assert look_up(*records, by="10.255.0.9", name="example.com").kind is DnsAnswerKind.CLOSED
    assert look_up(*records, by="10.0.3.77", name="example.com").kind is DnsAnswerKind.CLOSED
    assert look_up(*records, by="10.0.3.12", name="example.com").kind is DnsAnswerKind.FOREIGN
    assert addresses(*records, by="10.0.3.11", name="half.1.ha") == {"10.0.3.12"}


def test_a_client_has_the_custom_name_servers_of_its_task():
    names = DnsIndex(tables(*SMALL), {"aa": ("192.0.2.53",)})
    assert client_at(names, "10.0.2.11").nameservers == ("192.0.2.53",)
    assert client_at(names, "10.0.1.99").nameservers == ()


# --- order --------------------------------------------------------------------------------------


@given(st.lists(st.integers(), unique=True), st.integers(0, 12), st.randoms())
def test_random_sample_returns_distinct_items_up_to_the_count(items, count, rng):
    picked = random_sample(items, count, rng)
    assert len(picked) == len(set(picked)) == min(count, len(items))
    assert set(picked) <= set(items)


def test_random_sample_puts_each_item_first_about_equally_often():
    rng = random.Random(7)
    firsts = [random_sample(range(4), 4, rng)[0] for _ in range(4_000)]
    assert all(800 < firsts.count(item) < 1_200 for item in range(4))


# --- any cluster --------------------------------------------------------------------------------

NETS = (network("n0", "10.1.0.0/24"), network("n1", "10.1.1.0/24"), network("n2", "10.1.2.0/24"))


@st.composite
def clusters(draw: st.DrawFn) -> tuple[ForwardingRecord, ...]:
    """Services and tasks in some of three networks, with names that clash."""
    records: list[ForwardingRecord] = [*NETS]
    word = st.sampled_from(["a", "b", "c", "A"])
    for number in range(draw(st.integers(0, 4))):
        nets = draw(st.lists(st.integers(0, 2), unique=True))
        rr = draw(st.booleans())
        records.append(
            service(
                f"s{number}",
                *(f"n{n}={'' if rr else f'10.1.{n}.{200 + number}'} {draw(word)}" for n in nets),
            )
        )
    for number in range(draw(st.integers(1, 8))):
        nets = draw(st.lists(st.integers(0, 2), unique=True, min_size=1))
        records.append(
            task(
                f"s{draw(st.integers(0, 4))}.{number}.t{number}",
                *(f"n{n}=10.1.{n}.{10 + number}" for n in nets),
                node=draw(st.integers(1, 3)),
                hostname=draw(word),
                serving=draw(st.booleans()),
            )
        )
    return tuple(records)


@given(clusters(), st.sampled_from(["a", "b", "s0", "s1", "tasks.s0", "tasks.a", "b.n1", "x"]))
def test_answers_contain_only_addresses_in_the_clients_networks(records, name):
    cluster = tables(*records)
    names = DnsIndex(cluster)
    for record in cluster.tasks.values():
        own_networks = {attachment.network_id[-2:] for attachment in record.attachments}
        for attachment in record.attachments:
            answer = names.lookup(client_at(names, attachment.address), name, A)
            assert {f"n{a.split('.')[2]}" for a in answer.addresses} <= own_networks
            assert (answer.kind is DnsAnswerKind.ADDRESSES) == bool(answer.addresses)


@given(clusters())
def test_tasks_dot_service_resolves_to_no_task_of_another_service(records):
    cluster = tables(*records)
    names = DnsIndex(cluster)
    for record in cluster.services.values():
        for attachment in record.attachments:
            client = DnsClient((attachment.network_id,))
            serving = {
                p.address
                for t in cluster.tasks.values()
                if t.service_id == record.id and t.serving and t.node in (1, 2)
                for p in t.attachments
                if p.network_id == attachment.network_id
            }
            assert set(names.lookup(client, f"tasks.{record.name}", A).addresses) == serving


@pytest.mark.parametrize("internal", [False, True])
def test_a_task_in_only_the_ingress_network_resolves_outside_names_unless_that_is_internal(
    internal,
):
    ingress = replace(network("ingress", "10.0.0.0/24"), ingress=True, internal=internal)
    names = DnsIndex(tables(ingress, task("web.1.aa", "ingress=10.0.0.5")))
    assert client_at(names, "10.0.0.5").closed == internal
