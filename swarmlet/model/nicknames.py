"""Names for services that nobody named. Clients leave that to the daemon, as Docker's does it."""

from typing import Final

_ADJECTIVES: Final = (
    "agile amber ample awake bold brave brisk calm candid clever cosy crisp curious daring"
    " fair frank gentle glad golden handy happy honest jolly keen kind lively loyal lucky"
    " neat nimble noble patient polite proud quick quiet serene sharp steady sunny swift tidy warm"
)
_NOUNS: Final = (
    "badger bat beaver bee bison boar cat cod crane cricket crow deer dolphin dove duck eagle egret"
    " elk falcon ferret finch fox frog gannet goat goose hare hawk hedgehog heron ibex jay kite"
    " lemur lion llama lynx magpie marten mole moose newt orca osprey otter owl panda perch pike"
)


def generate_name(ident: str) -> str:
    """``calm_otter``: one of some thousand names, the same for the same identifier."""
    adjectives, nouns = _ADJECTIVES.split(), _NOUNS.split()
    rest, noun_index = divmod(int(ident, 36), len(nouns))
    return f"{adjectives[rest % len(adjectives)]}_{nouns[noun_index]}"
