"""Route options that release 0.4 cannot read, beside its managers and nodes."""

import pytest
from swarmlet.control import forwarding
from swarmlet.model import newer_settings
from swarmlet.state import formats
from swarmlet.state.commands import PutService
from swarmlet.state.https.routes import resolve_routes

from tests.fakes.routes import routed, routing_world


def test_an_option_that_0_4_ignored_takes_effect_with_the_upgrade():
    world = routing_world()
    world.store.format = formats.V0_4
    service = routed("web", "a.test", redirect_paths="/a=/b")
    world.ok_in_format(formats.V0_4, PutService(service=service, expect=0))
    assert world.store.routes.of("web")[0].labels == {}
    world.do()
    assert world.store.routes.of("web")[0].labels == {"swarmlet.http.redirect-paths": "/a=/b"}


@pytest.mark.parametrize(
    ("option", "reason"),
    [
        ({"maintenance": "维护中"}, "true, false, or a page's HTML of up to 16000 bytes is wanted"),
        ({"request_headers": "A: ü"}, "'Name: value' in ASCII or -Name is wanted"),
    ],
)
def test_the_format_of_0_4_refuses_what_that_release_refused(option, reason):
    world = routing_world()
    world.store.effective_format = formats.V0_4
    service = routed("web", "a.test", **option)
    assert reason in resolve_routes(world.store, service, None).message
    assert "0.5" in {setting.since for setting in newer_settings.of_service(service.spec)}


def test_nodes_of_0_4_get_the_options_that_they_can_read_and_newer_nodes_all():
    world = routing_world()
    headers = "A: 1\nB: ü\n-C"
    texts = {"request_headers": headers, "response_headers": headers, "maintenance": "维护中"}
    world.service(routed("web", "a.test", error_page="<p>", redirect_paths="/a=/b", **texts))
    (route,) = forwarding.find_record(world.store, "web").routes
    assert dict(route.options) == {
        "swarmlet.http.maintenance": "true",
        "swarmlet.http.request-headers": "a: 1,-b,-c",
        "swarmlet.http.response-headers": "a: 1,-c",
    }
    assert route.labels == world.store.routes.of("web")[0].labels


def test_a_route_with_a_rate_limit_is_still_readable_by_nodes_of_0_3():
    world = routing_world()
    world.service(routed("web", "a.test", path="/login", rate_limit="1/s"))
    assert forwarding.find_record(world.store, "web").routes[0].port == 8080
