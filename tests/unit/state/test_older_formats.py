"""A command for managers of an older release lacks the fields that they do not know."""

from swarmlet.model.volumes.records import VolumeCopy, VolumeGroup
from swarmlet.state import formats
from swarmlet.state.commands import ReplaceVolumeGroups, decode, encode

from tests.fakes.world import START

COPY = VolumeCopy("n2", ("data",), 1, START, image_error="no such image", writer="box")
COMMAND = ReplaceVolumeGroups(expect={}, groups=(VolumeGroup(names=("data",), copies=(COPY,)),))


def test_a_command_carries_exactly_the_fields_of_the_clusters_format():
    def sent(level):
        (command,) = decode(encode((COMMAND,), START, level)).commands
        (copy,) = command.groups[0].copies
        return copy.image_error, copy.writer

    assert sent(formats.V0_2) == ("", "")
    assert sent(formats.V0_3) == ("no such image", "")
    assert sent(formats.V0_4) == ("no such image", "box")


def test_dropped_fields_lists_only_the_values_that_an_older_format_would_lose():
    levels = formats.V0_2, formats.V0_3, formats.V0_4
    assert [len(formats.dropped_fields(COMMAND, level)) for level in levels] == [2, 1, 0]
