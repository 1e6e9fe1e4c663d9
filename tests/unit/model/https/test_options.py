"""The options of routes as people write them."""

import pytest
from swarmlet.model.https.options import MAINTENANCE, RESPONSE_HEADERS, password_digests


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


@pytest.mark.parametrize("text", ["off", "no", "0", "./page.html", ""])
def test_a_word_like_off_or_a_file_name_is_refused_as_a_maintenance_page(text):
    with pytest.raises(ValueError, match="true, false, or a page"):
        MAINTENANCE.parse(text)
