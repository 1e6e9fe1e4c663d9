"""The options of routes as people write them."""

import pytest
from swarmlet.model.https.options import MAINTENANCE, RESPONSE_HEADERS, password_digests
from swarmlet.model.https.routes import GROUP

from tests.fakes.routes import routed


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_passwords_are_the_same_whichever_editor_has_saved_them(encoding):
    saved = "ann:pä ss \r\n# staff: since May\r\n\r\n\tbob:#1".encode(encoding)
    assert password_digests(saved, "") == password_digests("ann:pä ss\nbob:#1\n".encode(), "")


@pytest.mark.parametrize(
    ("text", "headers"),
    [
        (
            "X-A: 1, Vary: a, b, x-b: 2, -Server",
            {"x-a": "1", "vary": "a, b", "x-b": "2", "server": ""},
        ),
        ("X-A: img-src a, data: b", {"x-a": "img-src a, data: b"}),
        ("X-A: http://a, http://b", {"x-a": "http://a, http://b"}),
    ],
)
def test_space_after_a_comma_does_not_make_one_header_of_two(text, headers):
    assert RESPONSE_HEADERS.parse(text) == headers


@pytest.mark.parametrize("text", ["off", "no", "0", "./page.html", "维护.html", ""])
def test_a_word_like_off_or_a_file_name_is_refused_as_a_maintenance_page(text):
    with pytest.raises(ValueError, match="true, false, or a page"):
        MAINTENANCE.parse(text)


@pytest.mark.parametrize("text", ["系统维护中", "ปิดปรับปรุง", "Wartungsarbeiten!", "Closed\ntoday"])
def test_a_maintenance_text_without_spaces_is_accepted(text):
    assert MAINTENANCE.parse(text) == text


@pytest.mark.parametrize("text", ["A: b, C: d\r\n\r\n-E\r\n", '{"A": "b, C: d", "E": null}'])
def test_headers_on_lines_or_as_json_are_never_split_at_commas(text):
    assert RESPONSE_HEADERS.parse(text) == {"a": "b, C: d", "e": ""}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("/a", "a path and its target"),
        ("/a=b.test", "a path and its target"),
        ("/a=//b.test", "a path and its target"),
        ("/a=/b\r\nSet-Cookie: c", "a path and its target"),
        ("/a/*=/b", "no patterns"),
        ("/a=/b,/a/=/c", "two targets"),
        ("/=/", "endlessly"),
        ("/a=/b,/b=/a/?c", "endlessly"),
        ("/=https://a.test", "endlessly"),
    ],
)
def test_a_malformed_or_circular_redirect_is_refused(text, reason):
    ((_, problem),) = GROUP.problems(routed("web", "a.test", redirect_paths=text).spec)
    assert reason in problem


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"path": "/app", "redirect_paths": "/old=/new"}, "has no effect for /old"),
        ({"response_headers": "A: noindex, max-snippet: 20"}, "max-snippet is taken as a header"),
    ],
)
def test_a_route_label_that_is_probably_a_mistake_gets_a_warning(options, reason):
    ((_, warning),) = GROUP.warnings(routed("web", "a.test", **options).spec)
    assert reason in warning


def test_an_empty_option_removes_the_headers_only_if_it_stands_alone():
    assert [RESPONSE_HEADERS.join(texts) for texts in ([""], ["A: b", ""])] == ["", "A: b"]
