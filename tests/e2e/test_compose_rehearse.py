"""A deployment is rehearsed on a real PostgreSQL's rows, and its copy reaches nothing real."""

import re
from contextlib import closing
from http.client import HTTPConnection

import pytest

from tests.e2e import database, postgres
from tests.e2e.cluster import eventually
from tests.e2e.test_one_offs import running

pytestmark = [*database.MARKS, pytest.mark.timeout(600)]

HOSTS = (1, 1)

#: ``web`` tells a server outside of the stack its version, all the time.
FILE = """
name: shop
x-image: &image {{image: "{image}", pull_policy: never, init: true}}
services:
  db:
    <<: *image
    restart: always
    stop_signal: SIGINT
    command: [sh, -c, "{start}"]
    volumes: ["data:{data}"]
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 5m}}
    deploy:
      placement: {{constraints: [node.hostname==w1]}}
      x-swarmlet:
        volumes: {{database: postgres}}
        backup:
          verify-command: psql -h 127.0.0.1 -U postgres -c 'select 1 / count(*) from users'
  migrate:
    <<: *image
    command: [psql, -h, shop_db, -U, postgres, -c, "{migration}"]
    depends_on: {{db: {{condition: service_healthy}}}}
  web:
    image: busybox:lab
    pull_policy: never
    init: true
    restart: always
    command:
      - sh
      - -c
      - httpd -p 80 -h /uploads;
        while :; do timeout 1 wget -qO- {outside}/cgi-bin/mail?{version}; sleep 1; done
    ports: ["8080:80"]
    networks: [default, shared]
    volumes: ["uploads:/uploads", "{folder}:/host"]
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy: {{placement: {{constraints: [node.hostname==m1]}}}}
volumes: {{data: , uploads: {{name: pictures}}}}
networks: {{shared: {{external: true}}}}
"""
START = (
    "[ -f $$PGDATA/PG_VERSION ] || { initdb -A trust -N --wal-segsize=1 -U postgres;"
    " echo host all all all trust >> $$PGDATA/pg_hba.conf; };"
    " exec postgres -c jit=off -c shared_buffers=8MB -c listen_addresses=0.0.0.0"
)
CREATE = "create table if not exists users (email text)"
UNIQUE = f"{CREATE}; create unique index on users (email)"

MAIL_SERVER = r"""
mkdir -p /w/cgi-bin; echo hello > /w/index.html
printf '#!/bin/sh\necho $QUERY_STRING >> /mails; echo; echo sent' > /w/cgi-bin/mail
chmod +x /w/cgi-bin/mail; exec httpd -f -p 8025 -h /w
"""


class Shop:
    def __init__(self, hosts, folder):
        self.hosts = hosts
        self._file = folder / "compose.yml"
        self.outside = f"http://{hosts.address('w1')}:8025"

    def write(self, version, migration):
        values = {"image": postgres.IMAGE, "data": postgres.DATA, "start": START, "folder": "/tmp"}
        text = FILE.format(version=version, migration=migration, outside=self.outside, **values)
        self._file.write_text(text)

    def compose(self, *words, check=True):
        return self.hosts.swarmlet("m1", "compose", "-f", str(self._file), *words, check=check)

    def inside(self, project, service, *words, check=True):
        return self.compose("-p", project, "exec", "-T", service, *words, check=check)

    def sql(self, statement, project="shop"):
        words = ("psql", "-qAt", "-Upostgres", "-h127.0.0.1", "-c", statement)
        return self.inside(project, "db", *words).stdout.strip()

    def fetch(self, project, url):
        return self.inside(project, "web", "timeout", "2", "wget", "-qO-", url, check=False).stdout

    def mails(self):
        return set(
            self.hosts.engine("w1", "exec", "mail", "cat", "/mails", check=False).stdout.split()
        )

    def leftovers(self):
        lists = (("volume", "ls", "-q"), ("ps", "-a", "--format={{.Names}}"))
        listed = [self.hosts.engine(h, *words).stdout for h in self.hosts.hosts for words in lists]
        listed += [self.hosts.swarmlet("m1", noun, "ls").stdout for noun in ("network", "service")]
        return re.findall(r"\S*rehearsal\S*", "\n".join(listed))


def page_at(address):
    with closing(HTTPConnection(address, timeout=30)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read()


@pytest.fixture(scope="module")
def shop(hosts, tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    hosts.use_patient_timers()
    postgres.import_image(hosts, folder)
    server = ("--name=mail", "--network=host", "--init", "busybox:lab", "sh", "-c", MAIL_SERVER)
    hosts.engine("w1", "run", "-d", *server)
    hosts.swarmlet("m1", "network", "create", "shared")
    own = Shop(hosts, folder)
    own.write("v1", CREATE)
    own.compose("up", "--wait")
    own.sql("insert into users values ('ann@example.com'), ('ann@example.com')")
    own.inside("shop", "web", "sh", "-c", "echo production > /uploads/index.html")
    own.sql("create table visits (n serial)")
    writes = "echo 'insert into visits default values \\watch 0.05' | psql -qUpostgres >/dev/null"
    [db] = hosts.containers_on("w1", "shop_db")
    hosts.engine("w1", "exec", "-d", db["Id"], "sh", "-c", writes)
    eventually(lambda: own.mails() == {"v1"}, "production reaches the mail server")
    return own


def test_a_migration_that_fails_only_on_productions_rows_is_caught(shop):
    started = shop.hosts.started()
    shop.write("v2", UNIQUE)
    done = shop.compose("up", "--rehearse", check=False)
    assert done.returncode == 9, done.stderr
    assert "(ann@example.com) is duplicated" in done.stderr
    assert shop.hosts.started() == started
    eventually(lambda: not shop.leftovers(), "all of the copy is removed")


def test_a_migration_that_deletes_the_rows_fails_the_verify_command(shop):
    shop.write("v2", "delete from users")
    done = shop.compose("up", "--rehearse", check=False)
    assert (done.returncode, "division by zero" in done.stderr) == (9, True), done.stderr
    assert shop.sql("select count(*) from users") == "2"


def test_a_copy_has_the_data_and_sends_no_packet_to_production_or_the_outside(shop):
    hosts = shop.hosts
    shop.write("v2", "insert into users values ('copy@example.com')")
    done = shop.compose("up", "--rehearse", "--keep")
    assert "left out: shop_web: the node's /tmp" in done.stderr
    copy = "shop_rehearsal"
    assert shop.sql("select count(*) from users", copy) == "3"
    assert shop.sql("select count(*) = max(n) from visits", copy) == "t"
    assert shop.sql("select count(*) from users") == "2"
    shop.inside(
        copy, "web", "sh", "-c", "grep production /uploads/*; echo copy > /uploads/index.html"
    )
    assert shop.fetch(copy, "http://web/") == shop.fetch(copy, "http://shop_web/") == "copy\n"
    with running(hosts, "forward", f"{copy}_web", "0:80") as (_, line):
        assert page_at(line.split()[0]) == b"copy\n"
    once = hosts.swarmlet(
        "m1",
        "run",
        f"{copy}_web",
        "sh",
        "-c",
        f"timeout 2 wget -qO- {shop.outside} || echo cut off",
    )
    assert once.stdout == "cut off\n"
    assert "ready to accept" in shop.compose("-p", copy, "logs", "db").stdout

    networks = hosts.get("m1", "/networks", label=f"com.docker.stack.namespace={copy}")
    own = [network["IPAM"]["Config"][0]["Subnet"] for network in networks]
    assert len(own) == 2
    for host in hosts.hosts:
        rules = ["iptables -t mangle -N leaving"]
        rules += [f"iptables -t mangle -A leaving -d {subnet} -j RETURN" for subnet in own]
        rules += ["iptables -t mangle -A leaving -m comment --comment left"]
        rules += [f"iptables -t mangle -I POSTROUTING -s {subnet} -j leaving" for subnet in own]
        hosts.playground.run(host, "sh", "-ec", "\n".join(rules))
    [task] = hosts.running("shop_web")
    addresses = [each["Addresses"][0] for each in task["NetworksAttachments"]]
    addresses += [
        ip["Addr"] for ip in hosts.get("m1", "/services/shop_web")["Endpoint"]["VirtualIPs"]
    ]
    urls = [f"http://{address.partition('/')[0]}/" for address in addresses]
    urls += [f"http://{hosts.address(host)}:8080/" for host in hosts.hosts] + [f"{shop.outside}/"]
    for url in urls:
        assert shop.fetch("shop", url), f"production reaches {url}"
        assert not shop.fetch(copy, url), url
    for host in hosts.hosts:
        rules = hosts.playground.run(host, "iptables-save", "-c", "-t", "mangle").stdout
        assert re.findall(r"\[(\d+):\d+\].*comment left", rules) == ["0"]
    assert shop.mails() == {"v1"}
    for host in hosts.hosts:
        wget = ("busybox", "wget", "-qO-", f"http://{hosts.address(host)}:8080/")
        assert hosts.playground.run("m1", *wget).stdout == "production\n"

    shop.compose("-p", copy, "down")
    eventually(lambda: not shop.leftovers(), "all of the copy is removed")
    assert shop.sql("select count(*) from users") == "2"
