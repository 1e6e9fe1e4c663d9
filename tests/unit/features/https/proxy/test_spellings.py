"""Which spellings of a path a real HAProxy lets pass beside a guard or a limit."""

import posixpath
import random
import re
from urllib.parse import quote, unquote

import pytest

from tests.needs import needs
from tests.unit.features.https.proxy.test_guards import INSIDE, SPELLINGS

pytestmark = needs("root", "haproxy")

FILE_NAMES = (
    *("50%10.txt", "a;b 100%.txt", "Icon\r", "100% of 50%ab.txt", "x%20y 5%.pdf", "two\nlines"),
    *("why?#1.txt", "back\\slash;a\\b", "so... 50%10", "报告 100%.doc", "tab\t.txt", "..data"),
)
UNCLEAR_SPELLINGS = (
    *("/ad%09min", "/%0Aadmin", "/admin.%0D", "/admin%0D/x", "/.../admin", "/x/....//admin"),
    *("/x/.%09./admin", "/x/%25252e%25252e/admin", "/x/%25%2532e%25%2532e/admin", "/x%0A/../admin"),
    *("/x%252f..%252fadmin/%25", "/admin%3F/open", "/admin/open%0D", "/x/%25u002e./admin"),
)


@pytest.mark.parametrize(
    ("option", "status", "other"),
    [
        ({"rate_limit": "1/h"}, 429, "a.test"),
        ({"max_body": "1"}, 413, "*.test"),
        ({"maintenance": "true"}, 503, "a.test"),
    ],
)
async def test_no_spelling_of_a_limited_path_evades_the_limit_and_odd_file_names_still_pass(
    rig, option, status, other
):
    await rig.add_service("web", rig.route(other), rig.route("a.test", path="/admin/open"))
    await rig.add_service("admin", rig.route("a.test", path="/admin", **option))
    await rig.settle()
    await rig.get("a.test", "/admin")
    for target in (*SPELLINGS, *UNCLEAR_SPELLINGS):
        result = await rig.served_by("a.test", target, method="POST", body=b"xx")
        assert result in {400, status}, target
    for folder in ("/", "/files/", "/admin/open/"):
        for name in (*FILE_NAMES, "search/..."):
            for target in {folder + quote(name), folder + quote(name, safe="/;")}:
                assert await rig.served_by("a.test", target) == "web.1", target


async def test_file_names_reach_a_guarded_route_unchanged(rig):
    await rig.add_service(
        "web",
        rig.route("a.test", allow=INSIDE),
        rig.route("a.test", path="/dav", allow=INSIDE, rate_limit="1000/s"),
        rig.route("a.test", path="/public"),
    )
    await rig.settle()
    for folder in ("/", "/dav/", "/Public/"):
        for name in FILE_NAMES:
            target = folder + quote(name, safe=";")
            assert (await rig.get("a.test", target, source=INSIDE)).seen["target"] == target


async def test_a_limit_refuses_no_path_that_cannot_bypass_it(rig):
    await rig.add_service(
        "web",
        rig.route("alone.test", max_body="1"),
        rig.route("free.test"),
        rig.route("a.test", path="/api", max_body="1"),
        rig.route("a.test", path="/API"),
    )
    await rig.settle()
    for host, target in (("alone.test", "/a/../%"), ("free.test", "/a/../%"), ("a.test", "/API")):
        assert await rig.served_by(host, target) == "web.1"


#: What applications and the servers in front of them do to a path.
READINGS = (
    unquote,
    str.lower,
    lambda path: posixpath.normpath("/" + path.lstrip("/")),
    lambda path: path.replace("\\", "/"),
    lambda path: re.sub(";[^/]*", "", path),
    lambda path: re.sub("[\t\r\n]", "", path),
    lambda path: re.split("[?#\r\n]", path)[0],
)


def readings_of(target):
    found = set()
    new = {target}
    while new:
        found |= new
        new = {read(path) for path in new for read in READINGS} - found
    return found


async def test_no_admitted_path_can_be_decoded_or_normalized_into_a_guarded_path(rig):
    await rig.add_service("web", rig.route("a.test"), rig.route("a.test", path="/g/h", allow="::1"))
    await rig.settle()
    noise = ("/", "/", ".", "..", ";", ";x", "\\", "\t", "\n", "?", "%", "x", "/x/..", "/.")
    draw = random.Random(1)
    dangerous = set()
    while len(dangerous) < 300:
        pieces = list("g/h")
        for _ in range(draw.randint(1, 4)):
            pieces.insert(draw.randint(0, len(pieces)), draw.choice(noise))
        target = "/"
        for character in "".join(pieces):
            escapes = (f"%{'25' * depth}{ord(character):02x}" for depth in range(3))
            target += draw.choices([quote(character, safe="/;\\"), *escapes], (9, 2, 1, 1))[0]
        if any(f"{path}/".startswith("/g/h/") for path in readings_of(target)):
            dangerous.add(target)
    assert [t for t in dangerous if await rig.served_by("a.test", t) not in {400, 403}] == []
