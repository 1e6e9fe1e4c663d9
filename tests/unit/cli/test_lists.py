"""Tables on narrow terminals, ages, and a list from a broken server."""

import pytest
from swarmlet.cli.common import ago
from swarmlet.cli.common.table import Column, render_table
from swarmlet.model.quantities import NANOS, format_age

from tests.fakes import swarm


def test_service_ls_shows_no_publish_address_for_a_host_port(api, cli):
    """Today's managers refuse such a service."""
    ports = [
        {"TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
        {"TargetPort": 81, "PublishedPort": 8081, "PublishMode": "host"},
    ]
    labels = {"swarmlet.publish.address": "10.0.0.11"}
    web = swarm.service("web", Labels=labels, EndpointSpec={"Ports": ports})
    api.on("GET /services", [web])
    shown = cli("service", "ls", "--format", "{{.Ports}}").out
    assert shown == "10.0.0.11:8080->80/tcp, *:8081->81/tcp host\n"


def test_a_response_with_a_wrong_type_gives_an_error_with_the_field_and_advice(api, cli):
    api.on("GET /services", [swarm.service("web", Mode={"Replicated": {"Replicas": "two"}})])
    result = cli("service", "ls")
    assert result.status == 1
    assert "Spec.Mode.Replicated.Replicas" in result.err
    assert "same release" in result.err


WIDE = [{"N": "shop_api", "I": "registry.example.com/shop/api:1.9.1", "E": "exit 1: out of memory"}]
COLUMNS = (Column("NAME", "N", 0), Column("IMAGE", "I", 2), Column("ERROR", "E", 1))


@pytest.mark.parametrize("width", [20, 30, 40, 50, 60, 70, 80])
def test_no_line_is_wider_than_the_terminal(width):
    lines = render_table(COLUMNS, WIDE, width=width)
    assert all(len(line) <= width for line in lines)
    assert "shop_api" in lines[1]


def test_the_column_that_matters_least_shrinks_first():
    assert render_table(COLUMNS, WIDE, width=55)[1] == (
        "shop_api   registry.example.co…   exit 1: out of memory"
    )


def test_table_is_not_cut_on_a_pipe():
    assert WIDE[0]["I"] in render_table(COLUMNS, WIDE, width=None)[1]


def test_control_characters_in_cells_become_blanks():
    [_, line] = render_table((Column("NAME", "N"),), [{"N": "a\x1b[31mb\nc"}], width=None)
    assert line == "a [31mb c"


@pytest.mark.parametrize(
    ("seconds", "words"),
    [
        (0, "less than a second"), (1, "1 second"), (59, "59 seconds"), (60, "about a minute"),
        (150, "2 minutes"), (3600, "about an hour"), (7200, "2 hours"), (172_800, "2 days"),
        (14 * 86_400, "2 weeks"), (90 * 86_400, "3 months"), (800 * 86_400, "2 years"),
    ],
)  # fmt: skip
def test_elapsed_times_are_worded_as_in_docker(seconds, words):
    assert format_age(seconds * NANOS, in_words=True) == words


@pytest.mark.parametrize(
    "stamp",
    ["", "never", "0001-01-01T00:00:00Z", "2025-13-01"],
    ids=["none", "word", "zero", "bad"],
)
def test_unset_or_invalid_timestamp_has_no_age(stamp):
    assert ago.describe_age(stamp) == ""
