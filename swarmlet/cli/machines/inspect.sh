# Prints facts about a machine as lines "name=value", and changes nothing. It follows packages.sh.

echo "hostname=$(uname -n)"
echo "kernel=$(uname -s)"
echo "architecture=$(uname -m)"
echo "libc=$(getconf GNU_LIBC_VERSION 2>/dev/null)"
echo "system=$(. /etc/os-release 2>/dev/null && echo "$PRETTY_NAME")"
# Clones of a disk share their machine-id, and containers of one machine their boot_id.
boot=$(cat /proc/sys/kernel/random/boot_id 2>/dev/null)
echo "boot_id=$boot"
echo "identity=$boot $(readlink /proc/self/ns/net)"
echo "disk=$boot $(stat -c %d:%i /var/lib/swarmlet 2>/dev/null || stat -c %d:%i /var/lib)"
has ip && echo "has_ip=yes"
if has swarmlet || [ -e /var/lib/swarmlet ] || [ -e /etc/swarmlet ]; then echo "has_swarmlet=yes"; fi
program=$(readlink -f "$(command -v swarmlet)")
case $program in /opt/swarmlet-versions/*/bin/swarmlet)
  folder=${program%/bin/swarmlet}
  echo "build_folder=${folder##*/}"
  echo "build_times=$(cat "$folder"/lib/python*/site-packages/swarmlet/.times 2>/dev/null)"
esac
ip -o -4 address show up scope global 2>/dev/null | while read -r _ device _ address _; do
  echo "address=$device $address"
done
find_python
# Not the link python3, which an upgrade of the system points to another version.
[ -z "$python" ] || "$python" -I -c '
import os, sys
print("python=" + os.path.realpath(sys.executable))
print("python_version=%d.%d" % sys.version_info[:2])'
