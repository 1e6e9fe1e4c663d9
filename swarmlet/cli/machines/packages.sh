# Bash functions that find and install the system's packages for swarmlet, on Debian, Ubuntu, Rocky
# and Alma. scripts/install and swarmlet setup use them, and set these variables:
#   purpose  node, checkout (also runs playgrounds) or development (also runs tests)
#   engine   yes, running (the other programs of a node, but no engine) or no (Python, and ip for a node)
#   python   a usable Python, or empty
#   again    the command to repeat after an error
#   mark     only from swarmlet setup: it begins the lines "NAME=VALUE" from which setup takes results

tell() { [ -z "${mark:-}" ] || printf '%s%s=%s\n' "$mark" "$1" "$2" >&2; } # NAME VALUE
fail() { # MESSAGE ADVICE
  tell error "$1"
  tell advice "$2"
  printf 'error: %s\n  fix:  %s\n' "$1" "$2" >&2
  exit 1
}
warn() { tell warning "$1"; echo "warning: $1"; }
has() { command -v "$1" >/dev/null 2>&1; }

PATH=$PATH:/usr/sbin:/sbin
system=other
if has apt-get; then system=debian; elif has dnf; then system=redhat; fi
packages=()

offered() { # PACKAGE: whether it is installed, or the package manager can install it
  case $system in
    # It succeeds, and prints nothing, for a name that other packages only mention.
    debian) [ -n "$(apt-cache show "$1" 2>/dev/null)" ] ;;
    redhat) dnf -q list "$1" >/dev/null 2>&1 ;;
    *) false ;;
  esac
}

need_package() { # its name on Debian and Ubuntu, its name on Rocky and Alma (if they have it)
  case $system in
    redhat) [ -z "${2:-}" ] || packages+=("$2") ;;
    *) packages+=("$1") ;;
  esac
}

# A program that was installed in another way is as good as the system's package.
need() { has "$1" || need_package "${@:2}"; } # PROGRAM, then the arguments of need_package

need_docker() {
  if [ $engine = running ] || { has dockerd && has docker; }; then return; fi
  # A node on Podman stays without Docker. The tests need it.
  if [ $purpose != development ] &&
    grep -qs '^ *engine_socket *=[^#]*podman' /etc/swarmlet/swarmletd.toml; then
    need podman podman podman
    need catatonit catatonit  # for --init
    return
  fi
  # Docker's own packages and Debian's remove each other: use Docker's if the machine offers them.
  if [[ $(dpkg-query -W -f '${Status}' docker.io 2>/dev/null) != *" installed" ]] &&
    { offered docker-ce || offered docker-ce-cli || offered containerd.io; }; then
    packages+=(docker-ce docker-ce-cli containerd.io)
  elif [ $system = redhat ]; then
    has podman || fail "there is no Docker Engine, and this system has no package of it" \
      "set up Docker's own packages (https://docs.docker.com/engine/install), then run $again"
    echo "Docker is not installed: the engine of this machine is Podman"
  else
    packages+=(docker.io)
    # From Debian 13 on the client has a package of its own.
    if offered docker-cli; then packages+=(docker-cli); fi
  fi
}

need_engine() {
  need_docker
  need nft nftables nftables
  need iptables iptables iptables-nft
  need ip iproute2 iproute
  need conntrack conntrack conntrack-tools
  need nsenter util-linux util-linux
  need update-ca-certificates ca-certificates  # for registries; docker.io only recommends it
  # For encrypted networks: by the kernel's WireGuard, or without it by wireguard-go.
  need wg wireguard-tools wireguard-tools
  [ -d /sys/module/wireguard ] || modprobe -n wireguard 2>/dev/null || need wireguard-go wireguard-go
  # Where the kernel has AppArmor, the engine starts no container without its parser.
  if grep -qs Y /sys/module/apparmor/parameters/enabled; then need apparmor_parser apparmor; fi
  # The playground builds its images from busybox.
  [ $purpose = node ] || need /bin/busybox busybox-static
}

# A virtual environment needs Python 3.11 or later with ensurepip, which Debian packs separately.
# A node gets its libraries from swarmlet setup, and needs no pip.
is_usable() {
  local modules=ensurepip
  [ $purpose != node ] || modules='ssl, venv'
  "$1" -c "import sys, $modules; sys.exit(sys.version_info < (3, 11))" >/dev/null 2>&1
}

# The system's Python comes first: it gets security updates, does not vanish with a user's home
# folder, and is an optimised build, which pyenv's by default is not. Development uses the newest.
find_python() { # sets python: the system's, python3, or the newest python3.N
  local newest_first first=
  newest_first=$(compgen -c python3. | grep -xE 'python3\.[0-9]+' | sort -urV) || true
  [ $purpose != development ] || first=$newest_first
  for python in $first /usr/bin/python3 python3 $newest_first; do
    if is_usable "$python"; then return; fi
  done
  python=
}

need_python() { # the present one lacks venv, or there is a newer one beside it
  local minor present
  present=$(python3 -c 'import sys; print(sys.version_info[1])' 2>/dev/null) || present=0
  [ "$present" -ge 11 ] || present=
  for minor in $present 15 14 13 12 11; do
    case $system in
      debian) if offered python3.$minor-venv; then packages+=(python3.$minor-venv); return; fi ;;
      redhat) if offered python3.$minor; then packages+=(python3.$minor); return; fi ;;
    esac
  done
  packages+=(python3-venv)
}

# A machine that has just booted is often updating itself. apt's own option to wait covers only one
# of its three locks, and dnf does not wait for rpm's.
when_unlocked() { # COMMAND: repeats it in the script's first 20 minutes; prints only its errors
  local errors
  until errors=$(LC_ALL=C DEBIAN_FRONTEND=noninteractive "$@" 2>&1 </dev/null >/dev/null); do
    if [ $SECONDS -gt 1200 ] ||
      ! grep -qE 'Could not get lock|locked by another|obtain.* transaction lock' <<<"$errors"; then
      echo "$errors" >&2
      return 1
    fi
    sleep 2
  done
}

is_updated=no
update_package_lists() {
  [ $system = debian ] && [ $is_updated = no ] || return 0
  when_unlocked apt-get update -qq || true  # the broken repository may be another program's
  is_updated=yes
}

install_packages() { # [options of apt-get]
  case $system in
    # needrestart would restart other services.
    debian) NEEDRESTART_SUSPEND=1 when_unlocked apt-get install -qq -y --no-install-recommends \
      "$@" "${packages[@]}" ;;
    redhat) when_unlocked dnf install -q -y --setopt=exit_on_lock=False "${packages[@]}" ;;
  esac && tell installed "${packages[*]}" && echo "installed ${packages[*]}"
}

enabled_units() {
  systemctl list-unit-files --state=enabled --no-legend 2>/dev/null | cut -d ' ' -f 1 || true
}

# Debian's packages start and enable their services, and PostgreSQL's creates a database.
# So their scripts get stubs of the commands for that, and newly enabled units are disabled.
install_packages_without_services() (
  # /tmp may forbid running programs. dpkg runs the packages' own scripts below /var/lib.
  before=$(enabled_units) stubs=$(mktemp -d /var/lib/swarmlet-stubs.XXXXXX) || exit
  disable_new_units() {
    for name in $(enabled_units); do
      grep -qxF -e "$name" <<<"$before" || systemctl disable --quiet "$name" ||
        warn "$name is enabled; to disable it: sudo systemctl disable $name" >&2
    done
  }
  trap 'disable_new_units; rm -r "$stubs"' EXIT
  for name in invoke-rc.d deb-systemd-invoke pg_createcluster; do
    # Not a link to true: the Rust coreutils are one program, which fails under an unknown name.
    printf '#!/bin/sh\n' >"$stubs/$name" && chmod +x "$stubs/$name" || exit
  done
  install_packages -o "DPkg::Path=$stubs:/usr/sbin:/usr/bin:/sbin:/bin"
)

find_missing() {
  packages=()
  [ -n "$python" ] || need_python
  if [ $engine != no ]; then need_engine; elif [ $purpose = node ]; then need ip iproute2 iproute; fi
}

# Fails if Python or an engine is missing, and has no package. Changes only the lists of packages.
check_sources() {
  [ $system != redhat ] || need_docker
  find_python
  [ -z "$python" ] || return 0
  update_package_lists
  need_python
  [ "${packages[-1]}" != python3-venv ] ||
    fail "swarmlet needs Python 3.11 or later, and this system offers no package of it" \
      "install it there, or use Debian 12, Ubuntu 22.04, Rocky 9, Alma 9 or later"
}

install_basics() { # what the checks need
  engine=no
  find_python
  install_required
  [ -n "$python" ] || fail "no Python 3.11 or later works" "install one, then run $again"
}

install_required() {
  # After an installation that was cut off, apt refuses all work, and programs are not set up.
  if [ "$(id -u)" = 0 ] && compgen -G '/var/lib/dpkg/updates/[0-9]*' >/dev/null; then
    when_unlocked dpkg --force-confold --configure -a || true
  fi
  find_missing
  [ ${#packages[@]} -gt 0 ] || return 0
  [ $system != other ] || fail "these programs are missing: ${packages[*]}" \
    "install them with this system's package manager, then run $again"
  [ "$(id -u)" = 0 ] || fail "packages are missing: ${packages[*]}" "$again"
  update_package_lists
  find_missing  # again, because the choice depends on which packages are offered
  echo "installing ${packages[*]} …"
  # A Docker Engine of the machine's own is not wanted for the playground, but harmless:
  # playground engines have folders, sockets and networks of their own.
  install_packages || fail "not all of these packages could be installed; the lines above say why" \
    "correct that, then run $again; docker-ce needs https://docs.docker.com/engine/install"
  [ -n "$python" ] || find_python
}

# Only volumes need rsync and restic, and only routes HAProxy, whose own service stays off.
# Only the DNS challenge needs lego. Rocky and Alma have restic only in EPEL.
install_optional() {
  for program in rsync restic haproxy lego; do
    if [ $engine = no ] || has $program; then continue; fi
    local say='echo'
    if [ "$(id -u)" = 0 ]; then
      update_package_lists
      packages=("$program")
      if offered $program; then install_packages_without_services && continue; say='warn'; fi
    fi
    case $program in
      haproxy) $say "haproxy is not installed; only routes need it (docs/routes.md)" ;;
      lego) $say "lego is not installed; the DNS challenge would use its image (docs/https.md)" ;;
      *) $say "$program is not installed; only volumes need it (docs/volumes.md)" ;;
    esac
  done
}
