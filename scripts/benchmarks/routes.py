"""HTTPS routes against a hand-written HAProxy, Caddy and Traefik, and the time of changes.

All four proxies run on the host of the one task, with the same certificate, and take turns in
short rounds. Each ratio is taken within one round.
"""

import http.client
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from scripts.benchmarks import image, line
from scripts.benchmarks.figures import Figure, Target, at_least, at_most, ratio
from scripts.benchmarks.lab import WORKERS, Lab, say, until
from scripts.benchmarks.net import SERVE, wrk_command, wrk_requests
from swarmlet.errors import FailedPrecondition
from swarmlet.model.json_types import Json
from swarmlet.playground import cgroups

NAME: Final = "bench.localhost"
NEAR, FAR = WORKERS
PORTS: Final = {"swarmlet": 443, "haproxy": 8443, "caddy": 7443, "traefik": 9443}
PEERS: Final = ("caddy", "traefik")
#: The size of an upload or download.
MEGABYTES: Final = 20
ROUTES: Final = 500

Series = Mapping[str, Sequence[float]]

_SOURCES: Final = {
    "caddy": "scripts/install --bench",
    "traefik": "micromamba install -c conda-forge traefik",
}

_CADDY: Final = """{{
\tadmin off
\tauto_https off
\tlog {{
\t\toutput discard
\t}}
}}
{name}:{port} {{
\ttls {pem} {pem}
\treverse_proxy {backend}:80
}}
"""

_HAPROXY: Final = """
defaults
  mode http
  timeout connect 5s
  timeout client 60s
  timeout server 60s
frontend https
  bind :{port} ssl crt {pem} alpn h2,http/1.1
  http-request set-header x-forwarded-for %[src]
  http-request set-header x-forwarded-proto https
  use_backend web if {{ req.hdr(host),field(1,:) -i {name} }}
backend web
  server one {backend}:80
"""


def requests(lab: Lab, trials: int) -> list[Figure]:
    """Measure HTTPS requests a second, the processor time of each, and the proxies' memory."""
    address = lab.playground.host(NEAR).address
    rates, costs = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
    with _side_by_side(lab, {}) as (folder, pids):
        script = folder / "address.lua"
        script.write_text(
            f'function wrk.resolve(_, port) wrk.addrs = wrk.lookup("{address}", port) end'
        )
        for number in range(trials):
            for proxy in _in_turn(list(PORTS), number):
                command = [*wrk_command(f"https://{NAME}:{PORTS[proxy]}/"), "-s", str(script)]
                before = _processor_seconds(pids[proxy])
                count, rate = wrk_requests(command)
                rates[proxy].append(rate)
                costs[proxy].append((_processor_seconds(pids[proxy]) - before) / count * 1e6)
            say("   requests/s " + ", ".join(f"{k} {v[-1]:,.0f}" for k, v in rates.items()))
        memory = {proxy: [_memory(pid) / 1e6] for proxy, pid in pids.items()}
    return [
        *_each("requests", "/s", rates),
        ratio("requests, swarmlet : haproxy", rates["swarmlet"], rates["haproxy"], at_least(0.9)),
        _against_the_better_peer("requests", rates, max, at_least(1)),
        *_each("processor for a request", "µs", costs),
        ratio("processor for a request, swarmlet : haproxy", costs["swarmlet"], costs["haproxy"]),
        *_each("memory", "MB", memory),
        _against_the_better_peer("memory", memory, min, at_most(1)),
    ]


def transfers(lab: Lab, trials: int) -> list[Figure]:
    """Measure uploads and downloads over a long line, each on a new connection."""
    figures = []
    with (
        _side_by_side(lab, {"swarmlet.http.http2": "true"}) as (folder, pids),
        _running(lab, sys.executable, line.__file__) as far_end,
    ):
        if not (far_end.stdout and far_end.stdout.readline()):
            raise FailedPrecondition("the line with a delay could not be made")
        (folder / "file").write_bytes(os.urandom(MEGABYTES * 10**6))
        # A download gets the file of the last upload.
        for way, version in product(("upload", "download"), ("1.1", "2")):
            rates, costs = defaultdict[str, list[float]](list), defaultdict[str, list[float]](list)
            name, upload = f"{way} by HTTP/{version}", folder / "file" if way == "upload" else None
            for number in range(trials):
                for proxy in _in_turn(["swarmlet", *PEERS], number):
                    before = _processor_seconds(pids[proxy])
                    rates[proxy].append(MEGABYTES / _transfer(far_end.pid, proxy, version, upload))
                    costs[proxy].append((_processor_seconds(pids[proxy]) - before) * 1e3)
                say(f"   {name}, MB/s " + ", ".join(f"{k} {v[-1]:.1f}" for k, v in rates.items()))
            figures += [
                *_each(name, "MB/s", rates),
                _against_the_better_peer(name, rates, max, at_least(1)),
                *_each(f"processor for one {name}", "ms", costs),
            ]
    return figures


def _transfer(far_end: int, proxy: str, version: str, upload: Path | None) -> float:
    """Seconds for one transfer. It fails unless all bytes went by this version of HTTP."""
    command = ["nsenter", f"--net=/proc/{far_end}/ns/net", *_curl(proxy, line.SERVER, "/file")]
    command += [f"--http{version}", "-o", os.devnull, "-w", "%{json}"]
    command += ["-H", "Expect:", "-T", str(upload)] if upload else []
    seen = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    spoken, size = str(seen["http_version"]), seen["size_upload" if upload else "size_download"]
    if (spoken, size) != (version, MEGABYTES * 10**6):
        raise ConnectionError(
            f"{proxy} moved {size} bytes by HTTP/{spoken}, not {MEGABYTES} MB by HTTP/{version}"
        )
    return float(seen["time_total"])


def _in_turn(proxies: list[str], number: int) -> list[str]:
    """The order of a round. Each proxy is the first as often as the others."""
    first = number % len(proxies)
    return proxies[first:] + proxies[:first]


def _each(name: str, unit: str, series: Series) -> list[Figure]:
    return [Figure(f"{name}, {proxy}", unit, tuple(values)) for proxy, values in series.items()]


def _against_the_better_peer(
    name: str, series: Series, best: Callable[..., str], target: Target
) -> Figure:
    peer = best(PEERS, key=lambda peer: statistics.median(series[peer]))
    return ratio(f"{name}, swarmlet : {peer}", series["swarmlet"], series[peer], target)


def changes(lab: Lab, trials: int) -> list[Figure]:
    """Among 500 routes, time the withdrawal of a task, a new route, and the return of the proxy."""
    leader = lab.settle()
    client, address = lab.client(leader), lab.playground.host(FAR).address
    withdrawn, added, back = (list[float]() for _ in range(3))
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as folder:
        service = _create(lab, leader, Path(folder), _spec(NAME, 1, "off"))
    for number in range(ROUTES - 1):
        client.post("/services/create", _spec(f"other{number}.localhost", 0, "internal"))

    def scale(replicas: int) -> None:
        current = client.get(f"/services/{service}")
        current["Spec"]["Mode"]["Replicated"]["Replicas"] = replicas
        client.post(
            f"/services/{service}/update?version={current['Version']['Index']}", current["Spec"]
        )

    def tasks() -> set[str]:
        return {_answer(address, NAME) for _ in range(4)}

    for trial in range(trials):
        scale(2)
        until(lambda: len(tasks() - {"", "404", "503"}) == 2, "two tasks serve")
        lab.settle()
        scale(1)
        withdrawn.append(_last_alternation(address, time.monotonic()))
        until(lambda: lab.containers() == 1, "one task is left", poll=0.1)
        name, began = f"new{trial}.localhost", time.monotonic()
        client.post("/services/create", _spec(name, 0, "off"))
        until(lambda: _answer(address, name) == "503", "the new route is served")  # noqa: B023
        added.append(time.monotonic() - began)
        lab.settle()
        pid = _only_proxy(lab, FAR)
        os.kill(pid, signal.SIGKILL)
        began = time.monotonic()
        until(lambda: pid not in _proxies(lab, FAR) and _answer(address, NAME), "the proxy is back")  # noqa: B023
        back.append(time.monotonic() - began)
        say(f"   withdrawn {withdrawn[-1]:.3f} s, new {added[-1]:.2f} s, back {back[-1]:.2f} s")
    memory = sum(map(_memory, _proxies(lab, FAR)))
    lab.clear(leader)
    return [
        Figure(f"{ROUTES} routes: scale down → task's last request", "s", tuple(withdrawn)),
        Figure(f"{ROUTES} routes: create → new route is served", "s", tuple(added)),
        Figure(f"{ROUTES} routes: proxy killed → serves again", "s", tuple(back)),
        ratio("routes: last request : new route", withdrawn, added, at_most(0.1)),
        ratio("routes: proxy is back : new route", back, added, at_most(1)),
        Figure(f"{ROUTES} routes: memory of the proxy", "MB", (memory / 1e6,)),
    ]


def _last_alternation(address: str, began: float) -> float:
    """Seconds from ``began`` until only one task answers, as seen for a second."""
    last: dict[str, float] = {}
    with closing(http.client.HTTPConnection(address, timeout=5)) as connection:
        while time.monotonic() < began + 1:
            connection.request("GET", "/name", headers={"host": NAME})
            last[connection.getresponse().read().decode()] = time.monotonic() - began
            time.sleep(0.002)
    return min(last.values()) if len(last) > 1 else 0.0


def _answer(address: str, name: str) -> str:
    """The name of the task that answers, or the status; "" if the proxy does not answer."""
    with (
        suppress(OSError, http.client.HTTPException),
        closing(http.client.HTTPConnection(address, timeout=5)) as connection,
    ):
        connection.request("GET", "/name", headers={"host": name})
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else str(response.status)
    return ""


def _create(lab: Lab, leader: str, folder: Path, spec: Json) -> str:
    image.build(folder / "image.tar")
    lab.playground.load_image(folder / "image.tar", [NEAR])
    return str(lab.client(leader).post("/services/create", spec)["ID"])


def _spec(name: str, replicas: int, tls: str) -> Json:
    labels = {"swarmlet.http.hosts": name, "swarmlet.http.port": "80", "swarmlet.http.tls": tls}
    return {
        "Name": name.partition(".")[0],
        "Labels": labels,
        "TaskTemplate": {
            "ContainerSpec": {"Image": image.NAME, "Command": list(SERVE)},
            "Placement": {"Constraints": [f"node.hostname=={NEAR}"]},
        },
        "Mode": {"Replicated": {"Replicas": replicas}},
    }


@contextmanager
def _side_by_side(lab: Lab, labels: Mapping[str, str]) -> Iterator[tuple[Path, dict[str, int]]]:
    """Serve one task through all proxies. Yields a temporary folder, and their process ids."""
    for peer in PEERS:
        if shutil.which(peer) is None:
            raise FailedPrecondition(f"{peer} is not on the PATH: {_SOURCES[peer]}")
    leader, address = lab.settle(), lab.playground.host(NEAR).address
    with tempfile.TemporaryDirectory(prefix="swarmlet-bench-") as name, ExitStack() as stack:
        folder, spec = Path(name), _spec(NAME, 1, "internal")
        spec["Labels"] |= labels
        service = _create(lab, leader, folder, spec)
        stack.callback(lab.remove, leader, service)
        (task,) = lab.wait_running(leader, service, 1)
        backend = task["NetworksAttachments"][0]["Addresses"][0].partition("/")[0]
        files = lab.playground.layout.host(NEAR).state_dir / "proxy" / "haproxy"
        pem = shutil.copy(until(lambda: next(files.glob("*.pem"), None), "a certificate"), folder)
        pids = {
            proxy: stack.enter_context(_running(lab, *command(folder, pem, backend))).pid
            for proxy, command in (("haproxy", _haproxy), ("caddy", _caddy), ("traefik", _traefik))
        }
        for proxy in PORTS:
            until(partial(_succeeds, _curl(proxy, address, "/")), f"{proxy} serves")
        yield folder, {"swarmlet": _only_proxy(lab, NEAR), **pids}


def _haproxy(folder: Path, pem: str, backend: str) -> list[str]:
    config = folder / "by-hand.cfg"
    config.write_text(_HAPROXY.format(port=PORTS["haproxy"], pem=pem, name=NAME, backend=backend))
    return ["/usr/sbin/haproxy", "-db", "-f", str(config)]


def _caddy(folder: Path, pem: str, backend: str) -> list[str]:
    config = folder / "Caddyfile"
    config.write_text(_CADDY.format(port=PORTS["caddy"], pem=pem, name=NAME, backend=backend))
    homes = [f"XDG_{kind}_HOME={folder}" for kind in ("CONFIG", "DATA")]
    return ["env", *homes, str(shutil.which("caddy")), "run", "--config", str(config)]


def _traefik(folder: Path, pem: str, backend: str) -> list[str]:
    config = folder / "traefik.yaml"
    router = {"rule": f"Host(`{NAME}`)", "service": "web", "tls": {}}
    service = {"loadBalancer": {"servers": [{"url": f"http://{backend}:80"}]}}
    http_part = {"routers": {"web": router}, "services": {"web": service}}
    tls_part = {"certificates": [{"certFile": pem, "keyFile": pem}]}
    config.write_text(json.dumps({"http": http_part, "tls": tls_part}))
    return [
        str(shutil.which("traefik")),
        f"--entrypoints.https.address=:{PORTS['traefik']}",
        f"--providers.file.filename={config}",
        "--global.checknewversion=false",
    ]


@contextmanager
def _running(lab: Lab, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    argv, environ = lab.playground.command_on(NEAR, command)
    with subprocess.Popen(argv, env=environ, stdout=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.terminate()


def _curl(proxy: str, address: str, path: str) -> list[str]:
    place = f"{NAME}:{PORTS[proxy]}"
    options = ["-fksS", "-m", "60", "--noproxy", "*", "--resolve", f"{place}:{address}"]
    return ["curl", *options, f"https://{place}{path}"]


def _succeeds(command: list[str]) -> bool:
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


def _proxies(lab: Lab, host: str) -> list[int]:
    """The processes of a host's own HAProxy."""
    pids = []
    for pid in cgroups.list_pids(lab.playground.layout.host(host).processes_cgroup):
        with suppress(OSError):
            pids += [pid] * (b"\0haproxy.cfg\0" in Path(f"/proc/{pid}/cmdline").read_bytes())
    return pids


def _only_proxy(lab: Lab, host: str) -> int:
    """Wait until the processes that reloads have replaced are gone."""
    return until(lambda: found if len(found := _proxies(lab, host)) == 1 else None, "one proxy")[0]


def _processor_seconds(pid: int) -> float:
    """The processor time of all threads of a process, by the clock of clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)


def _memory(pid: int) -> int:
    """The resident memory of a process in bytes."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
