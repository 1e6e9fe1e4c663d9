"""The names by which the services of a Compose file find each other."""

import pytest
from swarmlet.model.dependencies import Dependency

from tests.unit.stack.compose.rewritten import refusals, rewritten

LINKS = "swarmlet.dns.links"


def aliases(result, name):
    networks = result.spec(name)["TaskTemplate"].get("Networks", ())
    return {network["Target"]: set(network.get("Aliases", ())) for network in networks}


def links(result, name):
    return set(filter(None, result.spec(name)["Labels"].get(LINKS, "").split(",")))


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ("", {"shop-db-1"}),
        ("container_name: shop_pg", {"shop_pg"}),
        ("container_name: db, hostname: db", set()),
        ("hostname: pg.example", {"shop-db-1", "pg.example"}),
        ("hostname: 'pg-{{.Task.Slot}}'", {"shop-db-1"}),
        ("networks: {default: {aliases: [sql]}}", {"shop-db-1", "sql"}),
        ("scale: 2", {"shop-db-{{.Task.Slot}}"}),
        ("container_name: pg, deploy: {replicas: 2}", {"pg"}),
    ],
)
def test_a_service_gets_its_compose_container_names_as_network_aliases(tmp_path, keys, names):
    result = rewritten(tmp_path, f"services:\n  db: {{image: a, {keys}}}")
    assert aliases(result, "db") == {"shop_default": {"db", *names}}
    assert not result.warnings


def test_container_names_are_aliases_in_each_network_except_for_a_sidecar(tmp_path):
    text = """
services:
  db: {image: a, container_name: pg, networks: [a, b]}
  log: {image: a, container_name: tail, network_mode: "service:db"}
  alone: {image: a, network_mode: none}
networks: {a: , b: }
"""
    result = rewritten(tmp_path, text)
    assert aliases(result, "db") == {"shop_a": {"db", "pg"}, "shop_b": {"db", "pg"}}
    assert (aliases(result, "log"), aliases(result, "alone")) == ({}, {"none": set()})


def test_a_link_adds_a_dependency_and_an_alias_that_only_the_linking_service_resolves(tmp_path):
    text = """
services:
  one: {image: a, links: ["pg:db"]}
  two: {image: a, links: ["my:db"], depends_on: [my]}
  pg: {image: a}
  my: {image: a}
"""
    result = rewritten(tmp_path, text)
    assert links(result, "one") == {"shop_pg:db", "shop_pg:pg-1", "shop_pg:shop-pg-1"}
    assert "shop_my:db" in links(result, "two")
    assert "db" not in aliases(result, "pg")["shop_default"]
    assert result.stack.after == {
        "shop_one": (Dependency("shop_pg", restart=True),),
        "shop_two": (Dependency("shop_my"),),
    }
    assert not result.warnings


def test_a_link_to_an_unknown_service_is_refused(tmp_path):
    text = "services:\n  web: {image: a, links: ['dbs:x']}\n  db: {image: a}"
    [error] = refusals(tmp_path, text)
    assert error.startswith("2: services.web.links[0]: there is no service dbs")


def test_in_an_external_network_the_names_of_the_own_stack_come_first(tmp_path):
    text = """
services:
  web: {image: a, networks: [proxy, default], external_links: ["mail-smtp-1:smtp"]}
  db: {image: a, container_name: pg}
  other: {image: a, networks: [apart]}
networks: {proxy: {external: true}, apart: }
"""
    result = rewritten(tmp_path, text)
    assert {"shop_db:db", "shop_db:pg", "shop_web:web", "mail-smtp-1:smtp"} <= links(result, "web")
    assert "shop_other:other" not in links(result, "web")
    assert not links(result, "db")
    assert not result.warnings


def test_an_external_link_without_an_external_network_gets_a_warning(tmp_path):
    [warning] = rewritten(tmp_path, "services:\n  a: {image: a, external_links: [x]}").warnings
    assert "only in an external network" in warning
