"""Which paths the programs that copy files read."""

import pytest
from swarmlet.cli.copy_sources import sources_of


@pytest.mark.parametrize(
    ("line", "sources"),
    [
        ("tar czf out.tgz data conf", "data conf"),
        ("tar cfz out.tgz data", "data"),
        ("tar -czf - -C /srv app -C logs .", "/srv/app /srv/logs/."),
        ("tar --create --file=out.tar --exclude logs --directory=app data", "app/data"),
        ("tar -xzf copy.tgz data", ""),
        ("tar -xfcopy.tar data", ""),
        ("tar", ""),
        ("tar czf out.tgz -C app -T list --files-from -", "app/in-list"),
        ("cp -a data backup", "data"),
        ("cp -rt backup data conf", "data conf"),
        ("cp -- -x data", "-x"),
        ("rsync -rt -e ssh data/ host:backup --exclude logs", "data/"),
        ("zip -r - data", "data"),
        ("find -L data logs -name conf", "data logs"),
        ("find ! -name data", ""),
        ("mv data old", "data"),
        ("rm -rf data logs", "data logs"),
    ],
)
def test_only_the_paths_that_a_copy_command_reads_count_as_its_sources(line, sources):
    program, *words = line.split()
    assert sources_of(program, words, lambda file: [f"in-{file}"]) == sources.split()
