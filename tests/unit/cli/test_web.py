"""``swarmlet web`` turns the page on, and prints a link to a manager that serves it."""

import pytest

LINK = {"Code": "a.b", "Role": "admin", "Stacks": [], "Bind": "", "Port": 9378, "Names": []}


def manager(name: str, address: str, error: str = "") -> dict:
    state = "failed" if error else "on"
    fields = {"State": state, "Address": address, "Error": error, "OwnSetting": False}
    return {"NodeID": name, "Hostname": name, **fields}


def serve(api, *managers, role="admin", **link) -> list:
    """Script a cluster. Returns the list of the settings that are sent to it."""
    report, settings = {"web": {"Setting": ":9378", "Nodes": managers}}, []
    api.on("POST /swarmlet/web-sessions/create", LINK | link)
    api.on("GET /swarm", {"Spec": {}})
    api.on("GET /swarmlet/whoami", {"Role": role})
    api.on("GET /info", {"Swarm": {"NodeID": "m1"}})
    api.on("GET /swarmlet/daemon-ports", report)
    api.on("POST /swarmlet/daemon-ports", lambda request: settings.append(request.body) or report)
    for number in (1, 2):
        api.on(f"GET /nodes/m{number}", {"Status": {"Addr": f"10.0.0.{number}"}})
    return settings


@pytest.mark.parametrize(
    ("address", "names", "host"),
    [
        (":9378", [], "10.0.0.1"),
        ("0.0.0.0:9378", ["*.example.com", "ops.example.com"], "ops.example.com"),
        ("127.0.0.1:9378", ["ops.example.com"], "localhost"),
        ("[fd00::1]:9378", [], "[fd00::1]"),
    ],
)
def test_the_link_has_the_address_at_which_the_page_listens(cli, api, address, names, host):
    settings = serve(api, manager("m1", address), Names=names)
    result = cli("web")
    assert (result.status, result.out, settings) == (0, f"https://{host}:9378/#a.b\n", [])
    own_address = "10.0.0.1" if host in names else host
    assert f"ssh -N -L 9378:{own_address}:9378 " in result.err


def test_a_manager_whose_port_is_taken_is_named_and_left_out(cli, api):
    settings = serve(api, manager("m1", "", "port in use"), manager("m2", ":9378"), Port=0)
    result = cli("web")
    assert settings == [{"Labels": {"swarmlet.web-addr": ":9378"}}]
    assert (result.status, result.out) == (0, "https://10.0.0.2:9378/#a.b\n")
    assert "m1: port in use" in result.err


@pytest.mark.parametrize("words", [("web",), ("update", "--web")])
def test_turning_the_web_page_on_again_reuses_its_last_address(cli, api, words):
    settings = serve(api, manager("m1", "127.0.0.1:9378"), Port=0)
    labels = {"swarmlet.web-addr": "off", "swarmlet.web-last-addr": "127.0.0.1"}
    api.on("GET /swarm", {"Spec": {"Labels": labels}})
    assert cli(*words).status == 0
    assert settings == [{"Labels": {"swarmlet.web-addr": "127.0.0.1"}}]


def test_no_link_is_printed_if_no_manager_serves_the_page(cli, api):
    serve(api, manager("m1", "", "port in use"))
    result = cli("web")
    assert (result.status, result.out) == (1, "")
    assert "--web-addr" in result.err


@pytest.mark.parametrize("words", [("rm",), ("rm", "a", "--all"), ("--role", "viewer", "ls")])
def test_missing_or_conflicting_web_arguments_are_a_usage_error(cli, words):
    assert cli("web", *words).status == 2
