"""Compose allows dots in the names of services and networks."""

from tests.unit.stack.compose.rewritten import refusals, rewritten

FILE = """
services:
  shop.db: {image: x, networks: [meet.shop], volumes: [/data]}
  web: {image: x, networks: [meet.shop], depends_on: [shop.db], volumes_from: ["shop.db:ro"]}
  probe: {image: x, network_mode: "service:shop.db"}
networks: {meet.shop: }
"""


def test_a_service_and_a_network_with_dots_are_renamed_wherever_they_are_named(tmp_path):
    result = rewritten(tmp_path, FILE)
    [network] = result.spec("shop-db")["TaskTemplate"]["Networks"]
    assert network["Target"] == "shop_meet-shop"
    assert "shop.db" in network["Aliases"]
    assert [waits.service for waits in result.stack.after["shop_web"]] == ["shop_shop-db"]
    assert result.spec("probe")["Labels"]["swarmlet.sidecar.of"] == "shop_shop-db"
    assert "shop.db is the service shop_shop-db, and answers to both" in result.decisions


def test_two_services_cannot_get_one_name(tmp_path):
    text = "services:\n  a-b: {image: x}\n  a.b: {image: x}\n"
    assert refusals(tmp_path, text) == [
        "3: services.a.b: a-b and a.b would both be called a-b; rename one"
    ]
