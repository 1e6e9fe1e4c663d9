"""Network policies hold for every pair of a dozen services, on every way.

The outside is the namespace of the playground's router. Nothing is sent to the metadata address.
"""

import json
import subprocess
from contextlib import ExitStack, closing
from functools import partial
from itertools import product

import pytest
from swarmlet.features.https.proxy.haproxy import find_haproxy
from swarmlet.playground.playground import PlaygroundOptions
from swarmlet.playground.topology import ipv6_address

from tests.e2e.cluster import FOREVER, IMAGE, eventually
from tests.e2e.policy_lab import (
    INTERNET,
    PARTNER,
    PRIVATE,
    App,
    Servers,
    Space,
    is_allowed,
    request,
)

pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not find_haproxy(), reason="needs haproxy"),
]

HOSTS = (1, 1)
OPTIONS = PlaygroundOptions(ipv6=True, subnets=(("w1",),))

PARTNER_V6, OTHER_V6 = "2001:db8:1::9", "2001:db8:2::9"
PARTNERS = "198.51.100.0/24,2001:db8:1::/64"
OUTSIDE = (INTERNET, PARTNER, PRIVATE)
NODE_PORTS = (7080, 7081)
UPGRADE = "Connection: upgrade\r\nUpgrade: chat\r\n"
KINDS = (("tcp", 80), ("tcp", 81), ("udp", 80), ("icmp", 0))

PLAIN, SAFE, BOTH = ("plain",), ("safe",), ("plain", "safe")
APPS = {
    "free": App("m1", BOTH, 8001, routed=True),
    "free2": App("w1", BOTH, 8002, host_mode=True),
    "web": App("m1", PLAIN, 8003, "outside,api,lone:80", "api,db:80", routed=True),
    "api": App(
        "w1", BOTH, 8004, "web,free2:81", "db,web,edge,vault:80/udp,internet:80", routed=True
    ),
    "db": App("w1", PLAIN, 8005, "api:80,api:80/udp,web", "none"),
    "vault": App("m1", SAFE, 8006, f"api,free,{PARTNERS}", "192.168.77.0/24,free", routed=True),
    "edge": App("w1", PLAIN, 8007, f"api,free,{PARTNERS}", "nodes:7080,free2", host_mode=True),
    "shut": App("m1", PLAIN, 8008, "none", "services:80,outside:81"),
    "trial": App("w1", PLAIN, 8009, "none", "none", ("--policy-mode=count",), routed=True),
    "guest": App("m1", SAFE, 8010, "services:80", None, ("--policy-host=closed",)),
    "lone": App("w1", (), 0, None, "web:80,internet"),
    "bridged": App("m1", ()),
}


class Lab:
    """The services of ``APPS`` and a plain container, each with servers in its namespace."""

    def __init__(self, cluster, servers):
        self.cluster, self.servers, self.apps = cluster, servers, dict(APPS)
        self.outside = Space(f"/run/netns/{cluster.playground.layout.router_netns(0)}")
        self.spaces, self.addresses = {}, {}

    def node(self, host):
        return Space(f"/run/netns/{self.cluster.playground.layout.host(host).netns}")

    def run(self, host, *words):
        return self.cluster.playground.run(host, *words).stdout

    def create(self, name, app):
        words = [f"--network={network}" for network in app.networks]
        labels = {"policy.from": app.sources, "policy.to": app.destinations}
        labels |= dict(flag[2:].replace("-", ".").split("=") for flag in app.flags)
        if name == "web":  # a guarded route has its port in another field
            labels["http.allow"] = "0.0.0.0/0,::/0"
        if app.routed:
            labels |= {"http.hosts": f"{name}.test", "http.port": "80", "http.tls": "off"}
        words += [f"--label=swarmlet.{key}={text}" for key, text in labels.items() if text]
        port = f"published={app.published},target=80,mode={'host' if app.host_mode else 'ingress'}"
        words += [f"--publish={port},protocol={p}" for p in ("tcp", "udp") if app.published]
        self.cluster.create(name, f"--constraint=node.hostname=={app.node}", *words)

    def enter(self, name, host, container):
        details = self.cluster.inspect(host, container)
        self.spaces[name] = Space(f"/proc/{details['State']['Pid']}/ns/net")
        self.servers.listen(self.spaces[name])

    def enter_task(self, name):
        host = self.apps[name].node
        (container,) = eventually(partial(self.cluster.containers_on, host, name), f"{name} runs")
        self.enter(name, host, container["Id"])

    def learn_addresses(self, name):
        (task,) = self.cluster.wait_running(name, 1)
        endpoint = self.cluster.client("m1").get(f"/services/{name}")["Endpoint"]
        vips = {vip["NetworkID"]: vip["Addr"] for vip in endpoint.get("VirtualIPs", ())}
        self.addresses[name] = {
            a["Network"]["Spec"]["Name"]: [
                address.partition("/")[0]
                for address in (a["Addresses"][0], vips[a["Network"]["ID"]])
            ]
            for a in task.get("NetworksAttachments", ())
        }

    def set_policy(self, name, **changes):
        self.apps[name] = app = self.apps[name]._replace(**changes)
        flags = {"from": app.sources, "to": app.destinations}
        words = [f"--policy-{key}={text or ''}" for key, text in flags.items()]
        self.cluster.swarmlet("m1", "service", "update", "-d", *words, name)

    def entrances(self, name, hosts):
        """The address, port, protocol and host name of each way through a node."""
        app = self.apps[name]
        for host in hosts:
            address = self.cluster.address(host)
            if app.published and (host == app.node or not app.host_mode):
                yield from ((address, app.published, p, "") for p in ("tcp", "udp"))
            if app.routed:
                yield address, 80, "tcp", f"{name}.test"

    def cases(self, hosts):
        """Each attempt as its client, the ends for the table, and the arguments of ``attempt``."""
        names = [name for name, app in self.apps.items() if app.node in hosts]
        for client in (*names, *self.spaces.keys() & {"plain"}):
            for ends, way in self._ways_from(client, names, hosts):
                yield self.spaces[client], (client, *ends), way
        for server in names:
            for address, port, protocol, name in self.entrances(server, hosts):
                way = port, protocol, name
                for host in hosts:
                    yield self.node(host), ("node", server, protocol, 80), (address, *way)
                for client in (*OUTSIDE, PARTNER_V6, OTHER_V6):
                    to = ipv6_address(address) if ":" in client else address
                    yield self.outside, (client, server, protocol, 80), (to, *way, client)

    def _ways_from(self, client, servers, hosts):
        app = self.apps.get(client, App("w1", PLAIN))
        direct = [(address, address) for address in OUTSIDE]
        for server in servers:
            places = self.addresses[server] if server != client else {}
            direct += ((server, a) for network in app.networks for a in places.get(network, ()))
            for way in self.entrances(server, hosts):
                # The engine's own proxy answers a neighbour's datagram from another address.
                is_neighbour = self.apps[server].host_mode and self.apps[server].node == app.node
                if not (
                    is_neighbour
                    and way[2] == "udp"
                    and is_allowed(self.apps, client, server, "udp")
                ):
                    yield (server, way[2], 80), way
        for (server, address), (protocol, port) in product(direct, KINDS):
            yield (server, protocol, port), (address, port, protocol)
        for host, port in product(hosts, NODE_PORTS):
            yield ("node", "tcp", port), (self.cluster.address(host), port)

    def wrong(self, hosts=("m1", "w1")):
        """The first attempts whose outcome differs from the table."""
        wrong = []
        for space, ends, arguments in self.cases(hosts):
            expected = "served" if is_allowed(self.apps, *ends) else "refused"
            if (outcome := space.attempt(*arguments)) != expected:
                wrong.append(f"{ends} by {arguments}: {outcome}")
                if outcome == "hangs" or len(wrong) > 30:
                    break
        return wrong

    def check_table(self, hosts=("m1", "w1")):
        seen = []
        eventually(
            lambda: seen.append(self.wrong(hosts)) or not seen[-1],
            "all attempts end as in the table",
            seen=lambda: "\n".join(seen[-1]),
        )

    def prepare_host(self, host):
        self.servers.listen(self.node(host), NODE_PORTS)
        # Hosts of both kinds exist. The test's many refusals would reach the kernel's limits.
        bridge_nf = f"net.bridge.bridge-nf-call-iptables={int(host == 'w1')}"
        self.run(
            host, "sysctl", "-e", bridge_nf, "net.ipv4.icmp_ratemask=0", "net.ipv6.icmp.ratelimit=0"
        )

    def start_plain(self):
        run = ("run", "-d", "--stop-signal=KILL", "--network=plain", IMAGE, *FOREVER)
        self.enter("plain", "w1", self.cluster.docker("w1", *run).stdout.strip())

    def notes(self, name):
        return self.cluster.swarmlet("m1", "service", "why", name, check=False).stdout


@pytest.fixture(scope="module")
def lab(hosts):
    with closing(Servers()) as servers:
        lab = Lab(hosts, servers)
        ip = ["nsenter", f"--net={lab.outside.path}", "ip", "address", "add"]
        for address in (*OUTSIDE, PARTNER_V6, OTHER_V6):
            subprocess.run([*ip, address, "dev", "lo"], check=True)
        for address in OUTSIDE:
            servers.listen(lab.outside, address=address)
        hosts.docker("m1", "network", "create", "-d", "overlay", "--attachable", "plain")
        hosts.docker("m1", "network", "create", "-d", "overlay", "--opt=encrypted", "safe")
        for name, app in APPS.items():
            lab.create(name, app)
        for name in APPS:
            lab.enter_task(name)
            lab.learn_addresses(name)
        for host in hosts.hosts:
            lab.prepare_host(host)
        lab.start_plain()
        yield lab


def test_every_connection_on_every_network_path_is_allowed_or_refused_as_expected(lab):
    outcomes = [is_allowed(APPS, *ends) for _, ends, _ in lab.cases(("m1", "w1"))]
    assert min(outcomes.count(True), outcomes.count(False)) > 500
    lab.check_table()
    for host in lab.cluster.hosts:
        assert not lab.cluster.client(host).get("/swarmlet/network/check")["Differences"]


def test_network_why_agrees_with_the_table(lab):
    client = lab.cluster.client("m1")
    pairs = {
        ends for _, ends, _ in lab.cases(("m1", "w1")) if ends[2] == "tcp" and "plain" not in ends
    }
    for source, target, _, port in pairs:
        ends = [end.replace("node", "nodes") for end in (source, target)]
        query = dict(zip(("from", "to", "port"), (*ends, str(port)), strict=True))
        report = client.get("/swarmlet/network/why", query)
        assert report["Allowed"] == is_allowed(lab.apps, source, target, "tcp", port), report


def test_network_why_agrees_with_real_connections_for_each_kind_of_service(lab):
    """The table has no client without a network or in the host's, and no unpublished port."""
    head = f"image: {IMAGE}, command: [sleep, '999'], stop_signal: KILL"
    on_w1 = "placement: {constraints: [node.hostname==w1]}"
    limit = "x-swarmlet: {policy: {to: ['free:80']}}"
    dnsrr = "mode: global, endpoint_mode: dnsrr"
    kinds = {
        "none": f"network_mode: none, deploy: {{{on_w1}}}",
        "host": f"networks: [host], deploy: {{{on_w1}}}",
        "job": f"networks: [plain], deploy: {{{on_w1}, mode: replicated-job, {limit}}}",
        "rr": f"networks: [plain], deploy: {{{on_w1}, {dnsrr}, {limit}}}",
        "side": "network_mode: 'service:rr'",
    }
    services = "".join(f"  {name}: {{{head}, {text}}}\n" for name, text in kinds.items())
    networks = "networks: {plain: {external: true}, host: {external: true}}\n"
    deploy = ("stack", "deploy", "-d", "--resolve-image=never", "-c", "-", "k")
    lab.cluster.swarmlet("m1", *deploy, stdin=f"services:\n{services}{networks}")
    spaces = {INTERNET: lab.outside}
    for name in (f"k_{kind}" for kind in kinds):
        (container,) = eventually(partial(lab.cluster.containers_on, "w1", name), f"{name} runs")
        pid = lab.cluster.inspect("w1", container["Id"])["State"]["Pid"]
        spaces[name] = Space(f"/proc/{pid}/ns/net")
    for source, target, port in product(spaces, ("free", "db", "web"), (80, 81)):
        ways = [(lab.cluster.address("w1"), APPS[target].published)] * (port == 80)
        ways += [(lab.addresses[target]["plain"][0], port)] * (source != INTERNET)
        origin = INTERNET * (source == INTERNET)
        is_served = any(spaces[source].attempt(*way, source=origin) == "served" for way in ways)
        query = {"from": source, "to": target, "port": str(port)}
        report = lab.cluster.client("m1").get("/swarmlet/network/why", query)
        assert report["Allowed"] == is_served, report
    lab.cluster.swarmlet("m1", "stack", "rm", "--yes", "k")


def test_a_task_with_no_allowed_destination_still_resolves_names(lab):
    (container,) = lab.cluster.containers_on("w1", "db")
    answer = lab.cluster.engine("w1", "exec", container["Id"], "nslookup", "-type=a", "api.")
    assert lab.addresses["api"]["plain"][1] in answer.stdout


def test_the_kernel_closes_the_metadata_address(lab):
    def rules(chain):
        return lab.run("m1", "nft", "list", "chain", "ip", "swarmlet", chain).splitlines()[2:-2]

    listing = json.loads(
        lab.run("m1", "nft", "-j", "list", "map", "ip", "swarmlet", "swl_policy_to")
    )
    chains = {address: v["goto"]["target"] for address, v in listing["nftables"][1]["map"]["elem"]}
    (rule,) = rules(chains[lab.addresses["guest"]["safe"][0]])
    assert "ct original ip daddr { 100.100.100.200, 168.63.129.16, 169.254.0.0/16 } goto" in rule
    assert "meta mark set meta mark | 0x04000000" in rules(rule.split()[-3])[-1]
    (outside,) = (r for r in rules(chains[lab.addresses["shut"]["plain"][0]]) if " 81 " in r)
    assert "-169.253.255.255, 169.255.0.0-" in outside


def test_service_why_counts_refusals_and_count_mode_blocks_nothing(lab):
    lab.set_policy("trial", sources="web")
    free, node = lab.spaces["free"], lab.cluster.address("w1")
    eventually(lambda: "no refusal is counted" in lab.notes("trial"), "the counts begin again")
    for _ in range(3):
        assert free.attempt(lab.addresses["trial"]["plain"][1], 81) == "served"
    assert lab.spaces["trial"].attempt(INTERNET, 80, "udp") == "served"
    # A new network makes the nodes replace their tables.
    lab.cluster.docker("m1", "network", "create", "-d", "overlay", "more")
    assert free.attempt(node, 80, host="trial.test") == "served"
    notes = lab.notes("trial")
    assert "would have refused 4 incoming attempts: free at 81 (3), free at a route (1)" in notes
    assert f"would have refused 1 outgoing attempt: {INTERNET} at 80/udp (1)" in notes
    assert free.attempt(lab.addresses["db"]["plain"][0], 80) == "refused"
    assert any(line.split()[1:2] == ["refused"] for line in lab.notes("db").splitlines())


def _ends(sock):
    """Whether a connection is closed or reset, although its client sends nothing."""
    sock.settimeout(30)
    try:
        return not sock.recv(99)
    except (ConnectionResetError, TimeoutError) as exc:
        return isinstance(exc, ConnectionResetError)


def test_a_tightened_policy_ends_only_the_connections_that_it_forbids(lab):
    nodes = [lab.cluster.address(host) for host in ("m1", "w1")]
    lab.set_policy("api", sources="web,free,free2,outside")
    ways = [(address, 80) for address in lab.addresses["api"]["plain"]]
    ways += [(address, port) for address in nodes for port in (8004, 80)]
    attempts = [(lab.spaces[name], way) for name in ("free", "free2") for way in ways]
    attempts += [(lab.outside, way) for way in (*ways[2:], (ipv6_address(nodes[0]), 8004))]
    eventually(
        lambda: all(s.attempt(*way, host="api.test") == "served" for s, way in attempts),
        "it is open",
    )
    with ExitStack() as stack:
        kept = [stack.enter_context(lab.spaces["web"].connect(*way)) for way in ways]
        ended = [stack.enter_context(space.connect(*way)) for space, way in attempts]
        ended.append(stack.enter_context(lab.spaces["api"].connect(INTERNET, 80)))
        ended.append(stack.enter_context(lab.spaces["api"].connect(nodes[0], 80)))
        bystander = stack.enter_context(lab.outside.connect(nodes[1], 80))
        assert request(bystander, "free.test", UPGRADE) == "served"
        flow = stack.enter_context(lab.spaces["free2"].connect(*ways[1], "udp"))
        for sock in (*ended, flow):
            host = "web.test" if sock is ended[-1] else "api.test"
            assert request(sock, host, UPGRADE) == "served"
        assert {request(sock, "api.test") for sock in kept} == {"served"}

        lab.set_policy("api", sources="web", destinations="db")
        for sock in ended:
            assert _ends(sock), sock
        with pytest.raises(ConnectionRefusedError):
            request(flow)
        assert request(bystander) == "served"
        assert {request(sock, "api.test") for sock in kept} == {"served"}


def test_a_forbidden_client_is_refused_by_a_sleeping_service(lab):
    labels = ("policy.from=free", "scale.min=0", "scale.max=1", "scale.idle=1h")
    words = [f"--label=swarmlet.{label}" for label in labels]
    lab.cluster.create("nap", "--network=plain", "--publish=8020:80", "--replicas=0", *words)
    (vip,) = lab.cluster.client("m1").get("/services/nap")["Endpoint"]["VirtualIPs"]
    ways = [(vip["Addr"].partition("/")[0], 80), (lab.cluster.address("w1"), 8020)]
    for host in lab.cluster.hosts:
        eventually(
            lambda h=host: "log" in lab.run(h, "nft", "list chain ip swarmlet swl_p_tcp_8020"),
            "held",
        )
    assert {lab.spaces["free2"].attempt(*way) for way in ways} == {"refused"}
    assert lab.outside.attempt(*ways[1]) == "refused"
    assert not lab.cluster.tasks("nap")
    with lab.spaces["free"].socket() as sock:
        sock.setblocking(False)
        sock.connect_ex(ways[0])
        lab.cluster.wait_running("nap", 1)
    lab.cluster.remove("nap")


def test_a_services_first_policy_applies_from_the_first_packet_of_its_new_task(lab):
    script = f"nc -w 5 {INTERNET} 80 </dev/null && echo served || echo refused; {FOREVER[2]}"
    lab.cluster.create("early", "--update-monitor=1ms", command=("sh", "-c", script))

    def outputs():
        return lab.cluster.docker("m1", "service", "logs", "--raw", "early").stdout.split()

    eventually(lambda: outputs() == ["served"], "the first task has connected")
    lab.cluster.swarmlet("m1", "service", "update", "-d", "--policy-to=none", "early")
    eventually(lambda: len(outputs()) == 2, "a new task has tried")
    assert sorted(outputs()) == ["refused", "served"]
    lab.cluster.remove("early")


@pytest.mark.spoils_cluster
def test_policies_hold_after_a_reboot_without_managers(lab):
    for host in lab.cluster.hosts:
        lab.cluster.playground.kill(host)
    lab.cluster.playground.start("w1")
    lab.prepare_host("w1")
    for name in (name for name, app in APPS.items() if app.node == "w1"):
        lab.enter_task(name)
    del lab.spaces["plain"]
    lab.check_table(("w1",))
