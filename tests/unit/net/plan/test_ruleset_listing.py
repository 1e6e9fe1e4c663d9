"""Parsing of nft's listing, and the commands between two tables."""

import msgspec
from msgspec.structs import replace
from swarmlet.net.plan.ruleset import (
    Goto,
    NftChain,
    NftSet,
    NftTable,
    NftType,
    SetOption,
    diff_tables,
    expected_listing,
    parse_listing,
    replace_script,
    rule_digest,
    to_script,
)

TABLE = NftTable(
    "ip",
    "swarmlet",
    {
        "overlay": NftSet(
            (NftType.ADDRESS,), {"10.1.0.0/16": "", "10.2.0.1/32": ""}, option=SetOption.INTERVAL
        ),
        "links": NftSet((NftType.INTERFACE,), {"swl0": ""}),
        "pub": NftSet(
            (NftType.PROTOCOL, NftType.PORT), {("tcp", 8080): Goto("p_tcp_8080")}, NftType.VERDICT
        ),
        "datagrams": NftSet((NftType.ADDRESS,), {}, option=SetOption.DYNAMIC),
    },
    {"forward": NftChain(("drop",), "type filter hook forward priority -5"), "p": NftChain(())},
)

LISTING = {
    "nftables": [
        {"metainfo": {"version": "1.0.6"}},
        {"table": {"name": "swarmlet"}},
        {
            "set": {
                "name": "swl_overlay",
                "elem": ["10.2.0.1", {"prefix": {"addr": "10.1.0.0", "len": 16}}],
            }
        },
        {"set": {"name": "swl_links", "elem": ["swl0"]}},
        {
            "map": {
                "name": "swl_pub",
                "elem": [[{"concat": ["tcp", 8080]}, {"goto": {"target": "swl_p_tcp_8080"}}]],
            }
        },
        {"set": {"name": "swl_datagrams", "elem": [{"elem": {"val": "10.1.0.9", "expires": 1}}]}},
        {"chain": {"name": "swl_forward", "hook": "forward", "policy": "accept"}},
        {"chain": {"name": "swl_p"}},
        {"rule": {"chain": "swl_forward", "comment": rule_digest("drop")}},
    ]
}


def test_a_parsed_listing_equals_the_planned_table_except_for_dynamic_sets():
    assert parse_listing(msgspec.json.encode(LISTING), TABLE) == expected_listing(TABLE)


def test_a_dormant_table_counts_as_empty_even_if_nft_cuts_its_listing_off_at_the_flag():
    dormant = {"table": {"family": "ip", "name": "swarmlet", "flags": ["dormant"]}}
    whole = msgspec.json.encode({"nftables": [dormant, *LISTING["nftables"]]})
    for listing in (whole, whole.partition(b'["dormant"]')[0]):
        assert parse_listing(listing, TABLE).chains == {}


def test_changed_ranges_or_hooks_require_replacing_the_table():
    other = NftTable(
        "ip",
        "swarmlet",
        TABLE.sets | {"overlay": replace(TABLE.sets["overlay"], items={})},
        TABLE.chains,
    )
    assert diff_tables({"ip": TABLE}, {"ip": other}) is None
    hooked = NftTable("ip", "swarmlet", TABLE.sets, {"forward": NftChain(("drop",))})
    assert diff_tables({"ip": TABLE}, {"ip": hooked}) is None
    assert diff_tables({}, {"ip": TABLE}) is None


def test_a_chain_is_added_before_and_deleted_after_the_elements_that_refer_to_it():
    bare = NftTable(
        "ip",
        "swarmlet",
        TABLE.sets | {"pub": replace(TABLE.sets["pub"], items={})},
        {"forward": TABLE.chains["forward"]},
    )
    assert to_script(diff_tables({"ip": TABLE}, {"ip": bare})) == (
        "delete element ip swarmlet swl_pub { tcp . 8080 : goto swl_p_tcp_8080 }\n"
        "flush chain ip swarmlet swl_p\n"
        "delete chain ip swarmlet swl_p\n"
    )
    assert to_script(diff_tables({"ip": bare}, {"ip": TABLE})) == (
        "add chain ip swarmlet swl_p\n"
        "add element ip swarmlet swl_pub { tcp . 8080 : goto swl_p_tcp_8080 }\n"
    )
    assert replace_script({"ip": TABLE}).startswith(
        "add table ip swarmlet\ndelete table ip swarmlet\n"
    )
