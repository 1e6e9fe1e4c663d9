"""Routed services of :mod:`tests.e2e.web_app`, and HTTPS clients that never repeat a request."""

import http.client
import socket
import ssl
import threading
from collections import Counter
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from tests.e2e import web_app
from tests.e2e.cluster import IMAGE, PATIENCE, eventually

PYTHON = "/usr/bin/python3"


def create_app(cluster, name, *options):
    """Create a service with the route NAME.localhost. It runs this machine's Python."""
    folders = [path for path in ("/usr", "/lib", "/lib64") if Path(path).exists()]
    mounts = {folder: Path(folder).resolve() for folder in folders} | {"/app.py": web_app.__file__}
    cluster.swarmlet(
        "m1",
        *("service", "create", "--detach", "--no-resolve-image", "--init", f"--name={name}"),
        *(f"--mount=type=bind,readonly,src={src},dst={dst}" for dst, src in mounts.items()),
        *(f"--http-hosts={name}.localhost", f"--http-port={web_app.PORT}", *options),
        *(IMAGE, PYTHON, "-IS", "/app.py"),
    )


class Browser:
    """Connects to routes through the hosts of a cluster, and trusts only the cluster's own CA."""

    def __init__(self, cluster):
        self._cluster = cluster
        root = eventually(lambda: cluster.swarmlet("m1", "certificate", "root").stdout, "a CA")
        self._context = ssl.create_default_context(cadata=root)

    def connect(self, host, name):
        connection = http.client.HTTPConnection(f"{name}.localhost")
        raw = socket.create_connection((self._cluster.address(host), 443), PATIENCE)
        connection.sock = self._context.wrap_socket(raw, server_hostname=connection.host)
        connection.auto_open = 0
        return connection

    def get(self, host, name):
        """The task's name, its version, and the client's address that it saw."""
        with closing(self.connect(host, name)) as connection:
            return _exchange(connection, "GET", "/").split()

    def wait_served(self, name, *hosts):
        def is_served(host):
            with suppress(OSError, http.client.HTTPException):
                return self.get(host, name)

        for host in hosts:
            eventually(partial(is_served, host), f"{host} serves {name}")

    @contextmanager
    def tunnel(self, host, name):
        """An upgraded connection, which must still work at the end of the block."""
        with closing(self.connect(host, name)) as connection:
            sock = connection.sock
            head = (
                f"GET /echo HTTP/1.1\nhost: {connection.host}\nconnection: upgrade\nupgrade: echo"
            )
            sock.sendall(f"{head}\n\n".replace("\n", "\r\n").encode())
            assert sock.recv(1000).startswith(b"HTTP/1.1 101")
            yield
            sock.sendall(b"ping\n")
            assert sock.recv(5) == b"ping\n"

    @contextmanager
    def load(self, name, *hosts, requests=(("POST", "/"), ("GET", "/"))):
        """Repeat each request through each host on a kept-alive connection; none may fail."""
        stop, failures, answers = threading.Event(), Counter(), Counter()

        def visit(host, method, path):
            while not stop.wait(0.02):
                try:
                    with closing(self.connect(host, name)) as connection:
                        while connection.sock and not stop.wait(0.02):
                            _exchange(connection, method, path)
                            answers[host, method, path] += 1
                except (OSError, http.client.HTTPException) as exc:
                    failures[f"{host} {method} {path}: {exc!r}"] += 1

        visits = [(host, *request) for host in hosts for request in requests]
        threads = [threading.Thread(target=visit, args=arguments) for arguments in visits]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()
        assert not failures
        assert answers.keys() == set(visits)


def _exchange(connection, method, path):
    connection.request(method, path, body=b"x" if method == "POST" else None)
    response = connection.getresponse()
    body = response.read().decode()
    if response.status != 200:
        raise OSError(f"status {response.status}")
    return body
