"""The requests per second of a service with a network policy, against the same without one."""

from functools import partial
from typing import Final

from scripts.benchmarks import net
from scripts.benchmarks.figures import Figure, at_least, ratio
from scripts.benchmarks.lab import Lab, say, until
from scripts.benchmarks.net import FAR, MESH_PORT, NEAR

_LABELS: Final = {
    "bench-server": {
        "swarmlet.policy.from": "bench-client:80,outside:80",
        "swarmlet.policy.to": "none",
    },
    "bench-client": {"swarmlet.policy.to": "bench-server:80"},
}


def traffic(lab: Lab, trials: int) -> list[Figure]:
    """Measure three ways with and without the policies, in alternating order."""
    with net.servers(lab) as service:
        leader = lab.leader()
        client = lab.client(leader).post("/services/create", net.client_spec(NEAR))["ID"]
        lab.wait_running(leader, client, 1)
        vip = net.virtual_address(lab.client(leader).get(f"/services/{service}"))
        inside = net.container_of(lab, NEAR, client)
        ways = {"vip": partial(net.rate_inside, lab, NEAR, inside, f"http://{vip}:80/")}
        for name, host in (("ingress local", NEAR), ("ingress remote", FAR)):
            url = f"http://{lab.playground.host(host).address}:{MESH_PORT}/"
            ways[name] = partial(net.wrk_rate, net.wrk_command(url))
        rates = {(name, guarded): list[float]() for name in ways for guarded in (False, True)}
        for number in range(trials):
            for guarded in (False, True)[:: -1 if number % 2 else 1]:
                _set_policies(lab, guarded=guarded)
                for name, measure in ways.items():
                    rates[name, guarded].append(measure())
            shares = (
                f"{name} {rates[name, True][-1] / rates[name, False][-1]:.2f}" for name in ways
            )
            say(f"   round {number + 1}: {', '.join(shares)}")
    return [
        ratio(
            f"{name}, policy : none, requests/s",
            rates[name, True],
            rates[name, False],
            at_least(0.95),
        )
        for name in ways
    ]


def _set_policies(lab: Lab, *, guarded: bool) -> None:
    api = lab.client(lab.leader())
    for name, labels in _LABELS.items():
        service = api.get(f"/services/{name}")
        spec = service["Spec"] | {"Labels": labels if guarded else {}}
        api.post(
            f"/services/{name}/update", spec, query={"version": str(service["Version"]["Index"])}
        )

    def is_applied(host: str) -> bool:
        chains = lab.playground.run(host, "nft", "list", "chains", "ip").stdout
        return chains.count("chain swl_policy_to_node_") == len(_LABELS) * guarded

    for host in (NEAR, FAR):
        until(partial(is_applied, host), f"{host} has the policies")
