"""Messages stay compatible with released nodes: their tags, fields and values never change."""

from tests.golden.words import FILE, protocol_words

KNOWN = frozenset(FILE.read_text().splitlines())


def test_no_tag_field_or_value_of_a_released_message_is_removed():
    assert protocol_words().keys() >= KNOWN


def test_released_messages_get_no_new_required_field():
    """Released nodes would not send the field."""
    required = {word for word, is_required in protocol_words().items() if is_required}
    assert [word for word in required - KNOWN if word.rpartition(".")[0] in KNOWN] == []
