#!/bin/sh
# Tests the Debian package in a clean root: installs it, appends a record to a dev cluster, reads it
# by a host's name, and purges the package. Needs debootstrap and root.
#
#   deploy/release/try.sh PACKAGE [SUITE] [MIRROR]
set -eu
package=$(realpath "$1")
suite=${2:-bookworm}
root=$(mktemp -d)
end() {
    umount "$root/proc" 2>/dev/null || true
    rm -rf --one-file-system "$root"
}
trap end EXIT
debootstrap --variant=minbase "$suite" "$root" ${3:+"$3"} >"$root.log" || {
    tail "$root.log"
    exit 1
}
rm "$root.log"
mount -t proc proc "$root/proc"
cp "$package" "$root/tmp/milonga.deb"
in_root() { chroot "$root" /usr/bin/env -i HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"; }

in_root apt-get install -y --no-install-recommends /tmp/milonga.deb libnss-myhostname >/dev/null
# As on Fedora and Ubuntu, a lookup begins with a service that a static program cannot load.
echo 'hosts: myhostname files' >"$root/etc/nsswitch.conf"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
in_root milonga --version
in_root getent passwd milonga
in_root sh -c 'test -e /usr/share/man/man1/milonga.1.gz -o -e /usr/share/man/man1/milonga.1 && bash -n /usr/share/bash-completion/completions/milonga'
in_root sh -ec '
    cd /tmp
    milonga dev --chains 1 --spares 0 > started 2>&1 &
    until grep -q ^ready started; do kill -0 $! || { cat started; exit 1; }; sleep 0.2; done
    milonga log append "in a clean root"
    sed s/127.0.0.1/localhost/g milonga-dev/milonga.toml >milonga-dev/by-name.toml
    milonga --cluster milonga-dev/by-name.toml log read 0.. --raw
    kill -INT $!
    wait $! || true'
in_root apt-get purge -y milonga >/dev/null
in_root sh -c '! command -v milonga && test -d /etc/milonga'
echo "the package is fine on $suite"
