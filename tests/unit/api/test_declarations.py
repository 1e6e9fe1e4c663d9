"""Each route below /swarmlet/ has one declaration in model/api/, and each declaration a route."""

import importlib
import pkgutil

import pytest
from scripts.reference_pages.routes import own_routes
from swarmlet.api.routes.system import ping
from swarmlet.api.routing import VIEW, routes
from swarmlet.model import api
from swarmlet.model.api_routes import TypedRoute


def declarations():
    names = (module.name for module in pkgutil.iter_modules(api.__path__, f"{api.__name__}."))
    values = (value for name in names for value in vars(importlib.import_module(name)).values())
    return {value for value in values if isinstance(value, TypedRoute)}


def test_the_daemon_serves_exactly_the_declared_routes():
    assert {route.declared for route in own_routes()} == declarations()


def test_the_routing_table_refuses_a_swarmlet_route_without_a_typed_declaration():
    with pytest.raises(TypeError, match="/swarmlet/new needs a TypedRoute"):
        routes(("GET", "/swarmlet/new", VIEW, ping))


def test_each_field_that_the_audit_log_shows_is_in_the_request():
    unknown = [
        (route.path, name)
        for route in declarations()
        for name in route.audit.shows
        if name not in route.request.__struct_encode_fields__
    ]
    assert unknown == []


def test_each_field_that_a_route_ignores_is_in_the_request():
    for route in declarations():
        assert set(route.ignores) <= set(route.request.__struct_encode_fields__), route.path
