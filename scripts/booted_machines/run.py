"""Boots the machines and runs trials, as process 1 of new namespaces. Arguments: FOLDER TRIAL..."""

import sys
from collections.abc import Iterator
from pathlib import Path

from scripts.booted_machines import network, steps
from scripts.booted_machines.cluster import Cluster
from scripts.booted_machines.folder import Folder
from scripts.booted_machines.machine import has_kvm, write_ssh_command
from scripts.booted_machines.trials import TRIALS, Verdict


def boot(folder: Folder, cluster: Cluster) -> None:
    network.create()
    write_ssh_command(folder)
    steps.say("booting with KVM …" if has_kvm() else "booting on emulated processors …")
    cluster.switch_on()
    steps.say(cluster.manager.describe())
    for machine in cluster.machines:
        machine.run("sync; touch /run/before-setup")


def _verdicts(name: str, cluster: Cluster) -> Iterator[Verdict]:
    try:
        yield from TRIALS[name](cluster)
    except steps.StepFailed as error:
        yield Verdict(is_right=False, claim="the trial runs to its end", evidence=error)


def run_trial(name: str, cluster: Cluster) -> bool:
    """Print the verdicts of a trial; return whether all are right."""
    steps.say(f"── {name}: {TRIALS[name].__doc__}")
    is_right = True
    for verdict in _verdicts(name, cluster):
        evidence = f" ({verdict.evidence})" if verdict.evidence else ""
        steps.say(f"{_word(is_right=verdict.is_right)}: {verdict.claim}{evidence}")
        is_right &= verdict.is_right
    return is_right


def _word(*, is_right: bool) -> str:
    return "RIGHT" if is_right else "WRONG"


def _save_journals(cluster: Cluster) -> None:
    for machine in cluster.machines:
        try:
            machine.save_journal()
        except steps.StepFailed as error:
            steps.say(f"{machine.name} gave no journal: {error}")


def main(folder: Folder, names: list[str]) -> int:
    cluster = Cluster(folder)
    results: list[tuple[str, bool]] = []
    try:
        boot(folder, cluster)
        cluster.set_up()
    except steps.StepFailed as error:
        steps.say(f"WRONG: no trial could begin: {error}")
    else:
        for name in sorted(names, key=list(TRIALS).index):
            results.append((name, run_trial(name, cluster)))
    _save_journals(cluster)
    print(f"\nThe consoles and journals are in {folder.run}.")
    for name, is_right in results:
        print(f"{_word(is_right=is_right)}  {name}")
    return 0 if results and all(is_right for _, is_right in results) else 1


if __name__ == "__main__":
    sys.exit(main(Folder(Path(sys.argv[1])), sys.argv[2:]))
