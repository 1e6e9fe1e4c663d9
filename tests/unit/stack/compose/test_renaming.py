"""Compose allows dots in the names of services and networks, and names of any length."""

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


def test_two_services_that_would_be_renamed_to_the_same_name_are_refused(tmp_path):
    text = "services:\n  a-b: {image: x}\n  a.b: {image: x}\n"
    assert refusals(tmp_path, text) == [
        "3: services.a.b: a-b and a.b would both be called a-b; rename one"
    ]


def test_a_service_whose_full_name_is_too_long_is_shortened_and_keeps_its_name_as_an_alias(
    tmp_path,
):
    fitting, first, second = "w" * 58, "w" * 58 + "a", "w" * 58 + "b"
    text = f"""
services:
  {fitting}: {{image: x, depends_on: [{first}]}}
  {first}: {{image: x, volumes: [/data]}}
  {second}: {{image: x}}
"""
    result = rewritten(tmp_path, text)
    short = "w" * 51 + "-d72e12"
    [network] = result.spec(short)["TaskTemplate"]["Networks"]
    assert first in network["Aliases"]
    assert [waits.service for waits in result.stack.after[f"shop_{fitting}"]] == [f"shop_{short}"]
