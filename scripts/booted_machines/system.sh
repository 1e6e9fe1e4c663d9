#!/usr/bin/env bash
# Make Debian 13 with a kernel and a node's packages in the folder ROOT, from this machine's mirror.
#   system.sh ROOT
set -euo pipefail
root=$1

in_root() {
  DEBIAN_FRONTEND=noninteractive PATH=/usr/sbin:/usr/bin \
    unshare --mount --pid --fork --root="$root" --mount-proc "$@"
}

install_packages() {
  local mirror
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] || { echo "error: apt knows no mirror of Debian; run apt-get update" >&2; exit 1; }
  # With mounts of its own, an interrupted run leaves none behind.
  unshare --mount debootstrap --variant=minbase trixie "$root" "$mirror"
  apt-config dump Acquire::http Acquire::https Acquire::Check-Date Acquire::Check-Valid-Until \
    >"$root/etc/apt/apt.conf.d/50mirror"
  cp /etc/hosts "$root/etc/hosts"
  # No package may start its service on this machine.
  printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
  # An emulated processor takes long to unpack all drivers.
  mkdir -p "$root/etc/initramfs-tools/conf.d"
  echo MODULES=list >"$root/etc/initramfs-tools/conf.d/small"
  in_root apt-get update
  in_root apt-get install -y --no-install-recommends \
    linux-image-amd64 initramfs-tools zstd e2fsprogs udev kmod systemd-sysv libpam-systemd dbus \
    systemd-resolved openssh-server apparmor procps curl sudo busybox-static python3 python3-venv \
    docker.io docker-cli nftables iptables iproute2 conntrack ca-certificates wireguard-tools \
    rsync restic haproxy lego
  printf '%s\n' virtio_pci virtio_blk ext4 crc32c_generic >>"$root/etc/initramfs-tools/modules"
  in_root update-initramfs -u
  in_root apt-get clean
  rm "$root/usr/sbin/policy-rc.d" "$root/etc/apt/apt.conf.d/50mirror"
}

# Each machine gets its name from the kernel's command line, and makes its own identifier.
forget_this_machine() {
  rm -f "$root/etc/hostname" "$root/var/lib/dbus/machine-id"
  : >"$root/etc/machine-id"
  echo '127.0.0.1 localhost' >"$root/etc/hosts"
}

choose_services() {
  in_root systemctl enable systemd-networkd systemd-resolved
  in_root systemctl disable haproxy apt-daily.timer apt-daily-upgrade.timer
  in_root systemctl mask serial-getty@ttyS0 getty-static getty@tty1 user@.service
  ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
  printf '[Resolve]\nFallbackDNS=\nLLMNR=no\nMulticastDNS=no\n' >"$root/etc/systemd/resolved.conf"
}

mkdir -p "$root"
install_packages
forget_this_machine
choose_services
