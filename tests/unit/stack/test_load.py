"""The loader reads YAML 1.2 with source locations, and withstands hostile files."""

import contextlib
import json
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from swarmlet.stack.dump import dump_stack
from swarmlet.stack.load import MAX_BYTES, YamlNode, load_file
from swarmlet.stack.plan import validate_stack
from swarmlet.stack.problems import Diagnostics, StackError
from swarmlet.stack.project import Project, load_project

from tests.unit.stack.stacks import load, stack_of


def _value(text: str) -> object:
    return load(f"services: {text}\n".encode(), "x").fields["services"].value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("yes", "yes"), ("on", "on"), ("22:22", "22:22"), ("3000:22", "3000:22"), ("1.10", 1.1),
        ("0x10", 16), ("0o17", 15), ("017", 17), ("~", None), ("null", None), ("true", True),
        ("False", False), ("'true'", "true"), ('"1"', "1"), ("1e3", 1000.0), ("1_000", "1_000"),
        (".inf", ".inf"), ("2001-01-01", "2001-01-01"), ("-", None),
    ],
)  # fmt: skip
def test_scalars_are_resolved_as_in_yaml_1_2(text, value):
    if text == "-":
        text = ""
    parsed = _value(text)
    assert parsed == value
    assert type(parsed) is type(value)


@pytest.mark.parametrize("coding", ["utf-8-sig", "utf-16"])
def test_files_with_a_byte_order_mark_and_crlf_are_read(coding):
    root = load("services:\r\n  wéb: {image: a}\r\n".encode(coding), "x.yml")
    assert root.to_builtins() == {"services": {"wéb": {"image": "a"}}}


def test_a_number_keeps_its_text():
    """An image tag or a variable of 1.10 must not become 1.1."""
    assert load(b"services: {a: 1.10}", "x").fields["services"].fields["a"].text == "1.10"


def test_a_trailing_document_separator_adds_no_document():
    assert load(b"services: {a: 1}\n---\n# end\n", "x.yml").to_builtins() == {"services": {"a": 1}}


def test_keys_and_items_have_their_line_and_column():
    root = load(b"services:\n  web:\n    ports:\n      - a\n      - b\n", "x")
    web = root.fields["services"].fields["web"]
    ports = web.fields["ports"]
    assert (web.keys["ports"].line, web.keys["ports"].col) == (2, 4)
    assert [(item.mark.line, item.mark.col) for item in ports.items] == [(3, 8), (4, 8)]


def test_merge_keys_and_anchors_work_and_own_keys_win():
    text = b"x-a: &a {image: a, user: u}\nservices:\n  web: {<<: *a, image: b}\n"
    web = load(text, "x").fields["services"].fields["web"]
    assert web.to_builtins() == {"image": "b", "user": "u"}
    assert web.keys["user"].line == 0


def _project_of(root: YamlNode) -> Project:
    """A project of one file, without includes or variables."""
    return Project(root, Diagnostics(), {})


HOSTILE = {
    "brackets": b"a: " + b"[" * 250_000,
    "braces": b"{a: " * 50_000,
    "dashes": b"- " * 100_000,
    "anchors": b"a: &a a\n" * 20_000,
    "aliases in aliases": b"x-0: &a0 []\n"
    + b"".join(
        b"x-%d: &a%d %s*a%d%s\n" % (i, i, b"[" * 38, i - 1, b"]" * 38) for i in range(1, 21)
    ),
    "long line": b"a: " + b"x" * (MAX_BYTES - 10) + b": b",
    "many keys": b"".join(b"k%d: 1\n" % i for i in range(25_000)),
    "huge": b"a: b\n" * 1_000_000,
    "nul": b"\0" * 100_000,
    "quotes": b'"' + b"\\n" * 120_000,
    "question marks": b"? " * 100_000,
    "percent": b"%YAML 9.9\n---\n",
    "zip": b"PK\x03\x04" + bytes(range(256)) * 100,
}


#: The limit or rule that refuses each of them, unless it is the limit of depth.
REASONS = {
    "anchors": "is here twice",
    "long line": "a colon that YAML does not expect",
    "many keys": "services: is missing",
    "huge": "larger than 4 MiB",
    "nul": "a control character",
    "quotes": "this quote is not closed",
    "percent": "not YAML",
    "zip": "not UTF-8",
}


@pytest.mark.parametrize("name", HOSTILE)
def test_a_hostile_file_is_refused_by_its_limit_with_short_messages(name):
    with pytest.raises(StackError) as caught:
        validate_stack(_project_of(load(HOSTILE[name], "x")), "shop")
    assert REASONS.get(name, "nested more than 40 levels") in caught.value.problems[0].render()
    assert all(len(p.render()) < 1000 for p in caught.value.problems)


@pytest.mark.parametrize("path", ["/nonexistent/x.yml", "/", "\0"])
def test_a_file_that_cannot_be_read_is_a_stack_error(path):
    with pytest.raises(StackError, match="1 problem"):
        load_file(path, "", Diagnostics())


_YAML = st.text(
    st.sampled_from(list("abc:-?[]{},&*!|>'\"%@`#~<$ \n\t\\=0127./ü\x00\x85\u2028")), max_size=120
)


@settings(max_examples=300, deadline=None)
@given(_YAML)
def test_loading_any_text_raises_only_stack_error(text):
    result: YamlNode | StackError
    try:
        result = load(text.encode(), "x")
    except StackError as error:
        result = error
    assert isinstance(result, YamlNode) or all(p.render() for p in result.problems)


@settings(max_examples=200, deadline=None)
@given(st.binary(max_size=200))
def test_loading_any_bytes_raises_only_stack_error(raw):
    with contextlib.suppress(StackError):
        load(raw, "x")


_LEAF = st.one_of(
    st.none(), st.booleans(), st.integers(-5, 99_999), st.floats(allow_nan=False),
    st.sampled_from(["", "x", "10s", "64M", "a:b", "8080:80", "A=b", "/x", "node.role==x", "$X"]),
)  # fmt: skip
_WORDS = """
    image command environment ports volumes deploy replicas mode resources limits memory cpus
    networks aliases ipam config
    healthcheck test interval placement constraints preferences spread restart_policy delay
    ulimits soft hard target published source type tmpfs size driver external name labels
    services extra_hosts cap_add dns x-foo other depends_on condition logging options restart scale
    platform profiles x-swarmlet lb sticky host_ip gpus mem_limit group_add reservations
"""
_KEYS = st.sampled_from(_WORDS.split())
_TREE = st.recursive(
    _LEAF,
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(_KEYS, inner, max_size=5)),
    max_leaves=25,
)


@settings(max_examples=200, deadline=None)
@given(st.dictionaries(_KEYS, _TREE, max_size=4), _TREE, _TREE)
def test_validating_any_yaml_tree_raises_only_stack_error(service, volumes, networks):
    """Any value under any key gives either specs or errors with locations."""
    tree = {"services": {"web": service}, "volumes": volumes, "networks": networks}
    root = load(json.dumps(tree, indent=1).encode(), "x.json")
    problems, names = [], ["shop_web"]
    try:
        names = [s["Name"] for s in validate_stack(_project_of(root), "shop").services]
    except StackError as error:
        problems = error.problems
    assert all(p.render() and p.message for p in problems)
    assert names == ["shop_web"]


_FOLDER = Path(__file__).parents[3] / "examples"
EXAMPLES = sorted([*_FOLDER.glob("*.yml"), *_FOLDER.glob("clustered/*.yml")])


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_real_stack_files_validate_and_survive_a_dump_and_reload(path):
    project = load_project([str(path)], {})
    stack = validate_stack(project, "shop")
    again = stack_of(dump_stack(project.root))
    assert stack.services
    assert (again.services, again.networks) == (stack.services, stack.networks)
    assert [(f.name, f.labels) for f in again.files] == [(f.name, f.labels) for f in stack.files]
    assert again.after == stack.after
