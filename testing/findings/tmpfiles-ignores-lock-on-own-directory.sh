#!/usr/bin/env bash
# systemd-tmpfiles 252 (Debian 12's 252.39): a lock does not protect the directory that a rule names.
#
# tmpfiles.d(5) says that an application can keep the cleaner out of a directory by holding a `flock`
# on it. That only works for the directories below the one in the rule. If the rule names the locked
# directory itself, its files are deleted all the same. We saw:
#     rule for the parent: kept
#     rule for the directory: deleted
#
# Needs Debian 12. It exits with 1 if systemd-tmpfiles behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
version=252.39-1~deb12u2
apt-get download -qq "systemd=$version" "libsystemd-shared=$version" 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done
LD_LIBRARY_PATH=$(dirname "$(find "$dir/root" -name 'libsystemd-shared-*.so')")
export LD_LIBRARY_PATH

clean() {
    mkdir -p parent/locked
    touch parent/locked/file
    echo "d $dir/$1 - - - 0" > rule.conf
    flock parent/locked root/bin/systemd-tmpfiles --clean "$dir/rule.conf"
    if [[ -e parent/locked/file ]]; then echo kept; else echo deleted; fi
}

seen="rule for the parent: $(clean parent)
rule for the directory: $(clean parent/locked)"
echo "$seen"
[[ $seen == $'rule for the parent: kept\nrule for the directory: deleted' ]]
