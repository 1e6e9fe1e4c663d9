"""``swarmlet audit`` merges the logs of real nodes."""

import json

from tests.e2e.cluster import IMAGE, Cluster

HOSTS = (1, 1)

VALUE = "hunter2"


def audit(cluster: Cluster, *words: str) -> list[dict]:
    done = cluster.swarmlet("m1", "audit", "--format=json", *words)
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_requests_at_all_nodes_are_listed_in_order_without_values(hosts):
    labels = "--label=com.docker.stack.namespace=shop"
    hosts.create("shop_web", labels, "--constraint=node.role==worker", f"--env=A={VALUE}")
    [task] = hosts.wait_running("shop_web", 1)
    hosts.docker("w1", "volume", "create", "data")
    hosts.docker("m1", "exec", task["ID"], "echo", VALUE)
    hosts.docker("w1", "tag", IMAGE, "other:1")
    hosts.docker("m1", "cp", f"{task['ID']}:/etc/hostname", "-")

    entries = audit(hosts)
    assert [(e["Node"], e["Action"], e["Object"], e["Result"]) for e in entries[-6:]] == [
        ("m1", "service.create", "shop_web", "ok"),
        ("w1", "volume.create", "data", "ok"),
        ("m1", "container.exec", f"shop_web.1.{task['ID']}", "ok"),
        ("m1", "exec.start", f"shop_web.1.{task['ID']}", "ok"),
        ("w1", "image.tag", IMAGE, "ok"),
        ("m1", "container.cp.out", f"shop_web.1.{task['ID']}", "ok"),
    ]
    assert entries[-1]["User"] == "root"
    assert VALUE not in json.dumps(entries) + hosts.log("m1")
    assert audit(hosts, "--tail=2") == entries[-2:]
    assert len(audit(hosts, "-f", "stack=shop")) == 4
    [join] = audit(hosts, "-f", "action=node.join")
    assert (join["Address"], join["Object"]) == (hosts.address("w1"), task["NodeID"])


def test_a_revoked_certificate_is_recorded_with_its_name(hosts, tmp_path):
    hosts.swarmlet("m1", "update", "--remote-access")
    hosts.swarmlet("m1", "client", "create", "old", "--out", str(tmp_path))
    hosts.swarmlet("m1", "client", "rm", "old")
    remote = ("--certs", str(tmp_path), "-H", f"tcp://{hosts.address('m1')}:2376")
    hosts.swarmlet("m1", *remote, "node", "ls", check=False)
    entry = audit(hosts, "-f", "client=old")[-1]
    assert (entry["Action"], entry["Result"]) == ("node.read", "refused")
    assert entry["Address"]
