"""Decoding terminal input that arrives in chunks of any size."""

from functools import reduce
from operator import add

import pytest
from hypothesis import given
from hypothesis import strategies as st
from swarmlet.tui.core.keys import InputDecoder, InputEvent, MouseEvent
from swarmlet.tui.core.state import KeyPressed, Pasted

SENT = {
    b"a": KeyPressed("a"),
    b"A": KeyPressed("A"),
    b" ": KeyPressed("space"),
    b"\r": KeyPressed("enter"),
    b"\t": KeyPressed("tab"),
    b"\x7f": KeyPressed("backspace"),
    b"\x13": KeyPressed("ctrl-s"),
    b"\x1a": KeyPressed("ctrl-z"),
    "é".encode(): KeyPressed("é"),
    "世".encode(): KeyPressed("世"),
    "🚀".encode(): KeyPressed("🚀"),
    b"\x1b[A": KeyPressed("up"),
    b"\x1bOB": KeyPressed("down"),
    b"\x1b[1;5C": KeyPressed("ctrl-right"),
    b"\x1b[1;2D": KeyPressed("shift-left"),
    b"\x1b[5~": KeyPressed("pgup"),
    b"\x1b[3;5~": KeyPressed("ctrl-delete"),
    b"\x1b[H": KeyPressed("home"),
    b"\x1b[4~": KeyPressed("end"),
    b"\x1b[Z": KeyPressed("backtab"),
    b"\x1bOP": KeyPressed("f1"),
    b"\x1b[[B": KeyPressed("f2"),
    b"\x1b[15~": KeyPressed("f5"),
    b"\x1b[24~": KeyPressed("f12"),
    b"\x1bx": KeyPressed("alt-x"),
    b"\x1b[<0;10;5M": MouseEvent("left", 9, 4),
    b"\x1b[<64;1;1M": MouseEvent("up", 0, 0),
    b"\x1b[<65;120;40M": MouseEvent("down", 119, 39),
    b"\x1b[200~two\nlines q\x1b[201~": Pasted("two lines q"),
    b"\x1b[200~\x1b[31mred\x1b[201~": Pasted("\x1b[31mred"),
}


@pytest.mark.parametrize(("sent", "event"), SENT.items(), ids=repr)
def test_terminal_sequences_are_decoded_to_keys_clicks_and_pastes(sent, event):
    decoder = InputDecoder()
    assert decoder.feed(sent) == [event]
    assert not decoder.waiting


@given(
    st.lists(st.sampled_from(sorted(SENT)), max_size=12),
    st.lists(st.integers(min_value=1, max_value=7)),
)
def test_input_decodes_the_same_in_chunks_of_any_size(sent, sizes):
    data, decoder = b"".join(sent), InputDecoder()
    events: list[InputEvent] = []
    for size in sizes:
        events += decoder.feed(data[:size])
        data = data[size:]
    events += reduce(add, (decoder.feed(data[i : i + 1]) for i in range(len(data))), [])
    assert events == [SENT[sequence] for sequence in sent]


def test_an_escape_by_itself_is_a_key_when_nothing_follows():
    decoder = InputDecoder()
    assert decoder.feed(b"\x1b") == []
    assert decoder.waiting
    assert decoder.flush() == [KeyPressed("esc")]
    assert decoder.feed(b"q") == [KeyPressed("q")]


def test_two_escapes_are_two_keys():
    decoder = InputDecoder()
    assert [*decoder.feed(b"\x1b\x1b"), *decoder.flush()] == [KeyPressed("esc"), KeyPressed("esc")]


@pytest.mark.parametrize(
    "sequence", [b"\x1b[?1;2c", b"\x1b[<35;1;1M", b"\x1b[<0;1;1m", b"\x1b[99~"]
)
def test_unknown_control_sequences_are_ignored(sequence):
    assert InputDecoder().feed(sequence + b"q") == [KeyPressed("q")]


@given(st.binary(max_size=200))
def test_the_input_decoder_recovers_after_arbitrary_bytes(data):
    """A paste that has begun must be ended first."""
    decoder = InputDecoder()
    decoder.feed(data)
    decoder.feed(b"\x1b[201~")
    decoder.flush()
    decoder.feed(b"\x1b[201~")
    decoder.flush()
    assert decoder.feed(b"q") == [KeyPressed("q")]


def test_an_incomplete_sequence_is_dropped_at_a_flush():
    decoder = InputDecoder()
    assert decoder.feed(b"\x1b[12") == []
    assert decoder.flush() == []
    assert decoder.feed(b"q") == [KeyPressed("q")]
