"""The type checker does not read templates, so this names those that read an unknown field."""

import types
from typing import Union, get_args, get_origin, get_type_hints

import jinja2
import msgspec
import pytest
from jinja2 import nodes
from swarmlet.features.web.core.places import parse_place
from swarmlet.features.web.core.view_reads import reads_by_view
from swarmlet.model.api.stacks import HistoryEntry

LOADER = jinja2.PackageLoader("swarmlet.features.web")
READS = reads_by_view(parse_place("/"))


def parse(name):
    environment = jinja2.Environment(autoescape=True)
    return environment.parse(LOADER.get_source(environment, name)[0])


MACROS = {macro.name: macro for macro in parse("parts.html").find_all(nodes.Macro)}


def item_of(kind):
    return next(iter(get_args(kind)), None)


class FieldCheck:
    """Follows the type of a reply through a template. None stands for any other value."""

    def __init__(self):
        self.unknown = set()

    def visit(self, node, names):
        """Check a node of the syntax tree, and return the type of its value."""
        match node:
            case nodes.Assign(target=nodes.Name(name=name)):
                names[name] = self.visit(node.node, names)
            case nodes.For(target=nodes.Name(name=name)):
                names = names | {name: item_of(self.visit(node.iter, names))}
            case nodes.Include(template=nodes.Const(value=name)):
                self.visit(parse(name), dict(names))
        parts = [self.visit(child, names) for child in node.iter_child_nodes()]
        kind = None
        match node:
            case nodes.Name():
                kind = names.get(node.name)
            case nodes.Getattr():
                kind = self._field(parts[0], node.attr)
            case (
                nodes.Getitem(arg=nodes.Slice())
                | nodes.Filter(name="reverse" | "sort")
                | nodes.BinExpr()
            ):
                kind = parts[0]
            case nodes.Getitem():
                kind = item_of(parts[0])
            case nodes.CondExpr():
                kind = parts[1]
            case nodes.Call(node=nodes.Getattr(attr="paginate")):
                kind = {"rows": parts[1]}
            case nodes.Call(node=nodes.Getattr(node=nodes.Name(name="ui"), attr=name)):
                parameters = (parameter.name for parameter in MACROS[name].args)
                self.visit(MACROS[name], dict(zip(parameters, parts[1:], strict=False)))
        return kind

    def _field(self, kind, name):
        if isinstance(kind, dict):
            return kind.get(name)
        if not isinstance(kind, type(msgspec.Struct)):
            return None
        if not hasattr(kind, name):
            self.unknown.add(f"{kind.__name__}.{name}")
        field = get_type_hints(kind).get(name)
        return item_of(field) if get_origin(field) in (Union, types.UnionType) else field


def unknown_fields(view, kind):
    check = FieldCheck()
    check.visit(parse(f"{view}.html"), {"data": kind})
    return sorted(check.unknown)


@pytest.mark.parametrize("view", READS)
def test_a_template_reads_only_fields_that_its_reply_has(view):
    assert unknown_fields(view, READS[view].request.kind) == []


def test_the_template_check_detects_a_renamed_field_inside_loops_and_macros():
    difference = msgspec.defstruct("Difference", ["path", "old", "after"])
    step = msgspec.defstruct("Step", ["name", "action", ("differences", list[difference])])

    class Entry(HistoryEntry, frozen=True):
        changes: tuple[step, ...] = ()

    assert unknown_fields("stack", list[Entry]) == ["Difference.before", "Step.service"]
