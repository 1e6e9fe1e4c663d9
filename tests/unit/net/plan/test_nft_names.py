"""No name of ours reaches nft without the prefix that keeps it out of nft's grammar."""

import re

import pytest
from msgspec.structs import replace
from swarmlet.model.forwarding import NetworkPolicy
from swarmlet.model.network_policies.labels import FROM, TO
from swarmlet.net.plan.nft_messages import encode_transaction
from swarmlet.net.plan.nft_names import with_kernel_names
from swarmlet.net.plan.planner import build_plan
from swarmlet.net.plan.ruleset import diff_tables, replace_script, to_script
from swarmlet.net.plan.traffic import LOG_PROBE

from tests.examples import given_few
from tests.unit.net.clusters import clusters, hosts

POLICY = NetworkPolicy(sources=FROM.parse("api:80,outside"), destinations=TO.parse("db,nodes"))

#: Each place of a script at which nft expects the name of a table, a chain or a set.
NAME = re.compile(
    r"^(?:add |delete )?table \w+ (\S+)"
    r"|^(?:chain|set|map) (\S+)"
    r"|^\w+ (?:chain|set|rule|element) \w+ \S+ (\S+)"
    r"|(?:goto |jump |@(?!th,))(\w+)",
    re.MULTILINE,
)


def unprotected_names(script: str) -> set[str]:
    names = {match[match.lastindex] for match in NAME.finditer(script)}
    return {name for name in names if not name.startswith(("swl_", "swarmlet"))}


@given_few(clusters(), clusters(), hosts())
def test_each_chain_and_set_in_an_nft_script_has_swarmlets_prefix(tables, other, host):
    services = {k: replace(s, policy=POLICY, on_demand=True) for k, s in tables.services.items()}
    first = build_plan(replace(tables, services=services), host).rules
    second = build_plan(replace(tables, services=services, tasks={}), host).rules
    script = replace_script(first) + replace_script(build_plan(other, host).rules) + LOG_PROBE
    script += to_script(diff_tables(first, second) or ()) + to_script(
        diff_tables(second, first) or ()
    )
    assert "chain swl_tunnel {" in script
    assert unprotected_names(script) == set()


@given_few(clusters(), hosts())
def test_each_name_in_a_netlink_message_has_the_prefix(tables, host):
    idle = {key: replace(task, serving=False) for key, task in tables.tasks.items()}
    old, new = build_plan(replace(tables, tasks=idle), host), build_plan(tables, host)
    batch = encode_transaction(diff_tables(old.rules, new.rules))
    assert not re.search(rb"(?<!swl_)(?:v_s|p_tcp|p_udp)", batch)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "udp dport 4789 @th,96,24 7001 goto tunnel",
            "udp dport 4789 @th,96,24 7001 goto swl_tunnel",
        ),
        ('iifname "wan@th" ip saddr @th', 'iifname "wan@th" ip saddr @swl_th'),
        ('iifname "goto" add @set { ip daddr }', 'iifname "goto" add @swl_set { ip daddr }'),
        ("0 : goto a, 1 : jump b, 2 : drop", "0 : goto swl_a, 1 : jump swl_b, 2 : drop"),
    ],
)
def test_only_the_names_of_chains_and_sets_get_the_prefix(text, expected):
    assert with_kernel_names(text) == expected
