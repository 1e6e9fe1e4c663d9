"""A stand-in for the reboot of a playground's hosts with sshd, which share the machine's kernel.

``python -m tests.e2e.rebooting NAME`` serves the playground of that name until it is interrupted.
"""

import signal
import sys
import threading
from contextlib import suppress
from typing import Self

from swarmlet.playground.playground import Playground

#: Replaces all programs that could end a boot, and gives each boot of the host an ID of its own.
INSTALL = r"""
set -e
[ "$(cat /run/systemd/container)" = swarmlet ]
[ ! -e /usr/bin/systemctl.real ] || exit 0
for name in reboot shutdown halt poweroff telinit; do
  rm -f /usr/sbin/$name; printf '#!/bin/sh\nexit 1\n' >/usr/sbin/$name; chmod +x /usr/sbin/$name
done
printf '#!/bin/sh\ntouch /run/rebooting /run/reboot-asked\n' >/usr/sbin/reboot
systemctl mask --quiet reboot.target poweroff.target halt.target kexec.target
mv /usr/bin/systemctl /usr/bin/systemctl.real
cat >/usr/bin/systemctl <<'END'
#!/bin/sh
for word; do case $word in *reboot|poweroff|halt|kexec) exit 1;; esac; done
# The daemon tells a shutdown from its own restart by this job.
if [ "$1" = list-jobs ] && [ -e /run/rebooting ]; then echo 1 reboot.target start waiting; fi
exec /usr/bin/systemctl.real "$@"
END
chmod +x /usr/bin/systemctl
cat >/etc/systemd/system/boot-id.service <<'END'
[Unit]
Before=ssh.service docker.service swarmletd.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -c 'cat /proc/sys/kernel/random/uuid >/run/boot-id'
ExecStart=mount --bind /run/boot-id /proc/sys/kernel/random/boot_id
[Install]
WantedBy=multi-user.target
END
systemctl enable --quiet --now boot-id
"""


class Reboots:
    """Switches off each host that runs ``reboot``, and starts it again unless it is ``dead``."""

    def __init__(self, playground: Playground) -> None:
        assert playground.record.ssh, "other hosts have the machine's own files"
        self.hosts: list[str] = []
        self.dead: set[str] = set()
        self._playground = playground
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def __enter__(self) -> Self:
        for host in self._playground.record.hosts:
            self._playground.run(host.name, "sh", "-c", INSTALL)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()

    def _watch(self) -> None:
        playground = self._playground
        while not self._ended.wait(0.2):
            for name in (host.name for host in playground.record.hosts):
                if (asked := playground.layout.host(name).run_dir / "reboot-asked").exists():
                    asked.unlink()
                    playground.run(name, "systemctl", "stop", "swarmletd", "docker", check=False)
                    playground.kill(name)
                    self.hosts.append(name)
                    if name not in self.dead:
                        playground.start(name)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt), Reboots(Playground.open(sys.argv[1])):
        sys.stderr.write("the stand-in is ready\n")
        signal.pause()
