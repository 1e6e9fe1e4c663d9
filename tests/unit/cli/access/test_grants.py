"""``grant add``, ``rm`` and ``ls``."""

import pytest

PATH = "POST /swarmlet/stacks/shop/grants"


def test_grant_add_sends_canonical_values_and_prints_warnings(api, cli):
    api.on(PATH, {"Warnings": ["above its quota"]})
    options = ("--port", "80/tcp", "--port", "53/udp", "--memory", "1.5g", "--managers")
    result = cli("grant", "add", "shop", *options)
    assert (result.status, result.out, result.err) == (0, "shop\n", "warning: above its quota\n")
    added = {"port": ["80", "53/udp"], "managers": ["true"], "memory": ["1536M"]}
    assert api.sent(PATH)[0].body == {"Add": added}


def test_grant_rm_can_withdraw_all(api, cli):
    api.on(PATH, {"Warnings": []})
    assert cli("grant", "rm", "shop", "--all").status == 0
    assert api.sent(PATH)[0].body == {"Remove": {}, "RemoveAll": True}


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ((), "no grant is named"),
        (("--port", "http"), "a port such as 8080"),
        (("--network", "host"), "cannot be granted"),
        (("--cpus", "1", "--cpus", "2"), "only once"),
    ],
)
def test_a_wrong_grant_is_refused_before_any_request(api, cli, options, reason):
    result = cli("grant", "add", "shop", *options)
    assert (result.status, api.sent(PATH)) == (2, [])
    assert reason in result.err


def test_grant_ls_shows_one_stack_with_the_use_of_its_quota(api, cli):
    rows = [{"Stack": stack, "Kind": "cpus", "Value": "4", "Used": "1.5"} for stack in ("a", "b")]
    api.on("GET /swarmlet/grants", rows)
    assert cli("grant", "ls", "-q").out == "a --cpus 4\nb --cpus 4\n"
    assert cli("grant", "ls", "b").out.split()[4:] == ["b", "cpus", "4", "1.5"]
    assert "namespace=b" in str(api.sent("GET /swarmlet/grants")[-1].query)  # for the audit log
