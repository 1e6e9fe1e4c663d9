"""Canary releases on real hosts, measured by requests to a published port or a route."""

import http.client
import json
import re
import socket
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from swarmlet.features.https.proxy.haproxy import find_haproxy

from tests.e2e.cluster import PATIENCE, eventually

pytestmark = pytest.mark.release

HOSTS = (1, 1)
SERVER = ("sh", "-c", "mkdir /w; echo -n $VERSION >/w/index.html; exec httpd -f -h /w -p $PORT")

ANSWERS_WITH_STATUS = (
    *("sh", "-c"),
    r"""mkdir -p /w/cgi-bin; cd /w/cgi-bin; echo '#!/bin/sh' >index.cgi
    printf %s 'printf "HTTP/1.1 $STATUS\r\nContent-Length: 0\r\n\r\n"' >>index.cgi
    chmod +x index.cgi; exec httpd -f -h /w -p 80""",
)


@pytest.fixture
def web(cluster):
    options = ("--init", "-p=8080:80", "-e=VERSION=1", "-e=PORT=80", "--restart-delay=0s")
    cluster.create("web", *options, "--update-monitor=1s", command=SERVER)
    eventually(lambda: probe(cluster) == {"1": 20}, "the old version answers")
    return cluster


def visit(cluster, times=10, hosts=("m1", "w1"), patience=PATIENCE):
    answers = Counter()
    for host in hosts * times:
        try:
            url = f"http://{cluster.address(host)}:8080"
            with urllib.request.urlopen(url, timeout=patience) as page:
                answers[page.read().decode()] += 1
        except OSError:
            answers["failed"] += 1
    return answers


#: For the times when a connection may get no answer. A slow answer counts as failed, too.
probe = partial(visit, patience=2)


def release(cluster, steps, *words):
    argv = ("service", "update", f"--update-steps={steps}", "--env-add=VERSION=2", *words, "web")
    return cluster.swarmlet("m1", *argv, check=False)


def test_a_canary_keeps_its_traffic_share_through_failures_until_it_is_promoted(web):
    (old,) = web.containers("web")
    done = release(web, "5%:1s,20%:manual,100%")
    assert done.returncode == 0, done
    assert "step 2 of 2 (20%) waits for promotion" in done.stderr
    filters = json.dumps({"service": ["web"], "_up-to-date": ["true"]})
    assert web.client("m1").get("/tasks", {"filters": filters}) == [], "the stock client waits"

    web.playground.stop_daemon("m1", kill=True)
    web.engine(old["Host"], "kill", old["Id"])
    with ThreadPoolExecutor(10) as pool:  # each request to the dead task may wait for its timeout
        answers = sum(pool.map(partial(probe, web), [2] * 10), Counter())
    assert answers["2"] < 25
    web.playground.start_daemon("m1")
    eventually(
        lambda: all(probe(web, 20, (host,)).keys() == {"1", "2"} for host in web.hosts),
        "the old version is back on each host",
    )
    assert 35 < probe(web, 200)["2"] < 125  # 80, and over five standard deviations

    web.docker("m1", "service", "update", "--label-add=swarmlet.update.promote=next", "web")
    web.wait_containers("web", 1)
    assert visit(web) == {"2": 20}


def test_a_version_that_refuses_connections_is_rolled_back_with_the_reason(web):
    with ThreadPoolExecutor() as pool:
        command = pool.submit(release, web, "20%:1h,100%", "--env-add=PORT=81", "--no-ready-listen")
        eventually(lambda: probe(web, 3) and command.done(), "the command ends")
    assert command.result().returncode == 9
    reason = "rolled back in step 1 of 1 (20%): the new version refused or reset"
    assert reason in command.result().stderr
    assert reason in web.docker("m1", "service", "inspect", "--pretty", "web").stdout
    eventually(lambda: probe(web) == {"1": 20}, "only the old version answers")


def test_a_version_that_never_listens_gets_no_client_and_is_rolled_back(web):
    with ThreadPoolExecutor() as pool:
        command = pool.submit(
            release, web, "50%:1h,100%", "--env-add=PORT=81", "--ready-timeout=5s"
        )
        answers = Counter()
        eventually(lambda: answers.update(visit(web, 3)) or command.done(), "the command ends")
    assert (command.result().returncode, answers.keys()) == (9, {"1"})
    assert "it does not listen at port 80" in command.result().stderr


def test_a_blue_green_rollback_returns_to_the_same_container(web):
    before = web.started("web")
    release(web, "0%:manual,100%:1h")
    assert visit(web) == {"1": 20}
    assert web.swarmlet("m1", "service", "endpoints", "web").stdout.count("(canary)") == 1
    web.swarmlet("m1", "service", "promote", "--detach", "web")
    eventually(lambda: probe(web) == {"2": 20}, "all connections are switched")
    web.swarmlet("m1", "service", "scale", "web=1")  # it does not wait for the hour
    assert "gets 100% of new connections" in web.swarmlet("m1", "service", "why", "web").stdout
    web.swarmlet("m1", "service", "rollback", "web")
    web.wait_containers("web", 1)
    assert (visit(web), web.started("web")) == ({"1": 20}, before)


def test_a_canary_step_waits_until_a_client_has_connected_to_the_new_version(web):
    with socket.create_connection((web.address("m1"), 8080)):
        release(web, "50%:1s,100%", "--detach")
        eventually(
            lambda: "none has connected" in web.swarmlet("m1", "service", "why", "web").stdout,
            "the step says that it lacks evidence",
        )
    eventually(lambda: probe(web) == {"2": 20}, "new connections let it pass")


def statuses(clients, times=1):
    """Count the statuses of requests to the route, on connections that stay open."""
    counts = Counter()
    for client in clients * times:
        client.request("GET", "/", headers={"Host": "shop.test"})
        with client.getresponse() as response:
            counts[response.status] += 1
    return counts


def is_served(client):
    with suppress(OSError):
        return statuses([client]) == {200: 1}
    client.close()
    return False


@pytest.mark.skipif(not find_haproxy(), reason="needs haproxy")
def test_a_canary_that_answers_500_gets_its_share_of_requests_and_is_rolled_back(cluster, defer):
    route = {"hosts": "shop.test", "port": 80, "tls": "off"}
    labels = [f"--label=swarmlet.http.{key}={value}" for key, value in route.items()]
    options = ("--init", "-e=STATUS=200 OK", "--update-monitor=1s", *labels)
    cluster.create("web", *options, command=ANSWERS_WITH_STATUS)
    clients = [http.client.HTTPConnection(cluster.address(h), timeout=30) for h in cluster.hosts]
    for client in clients:
        defer(client.close)
        eventually(partial(is_served, client), "the proxy has the route")

    release(cluster, "20%:manual,100%", "--env-add=STATUS=500 Oops", "--update-max-errors=100%")
    eventually(lambda: all(statuses([c], 10)[500] for c in clients), "the canary gets requests")
    statuses(clients)  # a reload has closed the connections once
    sockets = [client.sock for client in clients]
    assert 35 < statuses(clients, 200)[500] < 125  # 80, and over five standard deviations
    assert [client.sock for client in clients] == sockets

    cluster.swarmlet("m1", "service", "update", "--detach", "--update-max-errors=5%", "web")
    reason = r"rolled back in step 1 of 1 \(20%\): the new version failed (\d+) of \1 requests"
    eventually(
        lambda: re.search(
            reason, cluster.swarmlet("m1", "service", "why", "web", check=False).stdout
        ),
        "the release is rolled back",
    )
    eventually(lambda: statuses(clients, 20) == {200: 40}, "only the old version answers")
    row = r"shop\.test +web +[1-9][\d.]* +[1-9][\d.]* % +\d+ms"
    assert re.search(row, cluster.swarmlet("m1", "top", "--once", "--view=routes").stdout)
