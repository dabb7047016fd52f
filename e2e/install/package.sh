#!/usr/bin/env bash
# package.sh PROGRAMS FOLDER: packages these programs, and uses the package as an administrator would. Run it as process 1 of new mount,
# network and PID namespaces: what dpkg changes lands in overlays on a tmpfs at FOLDER, and nothing outlives the script.
set -euxo pipefail
[ $$ -eq 1 ]
programs=$1 work=$2 checkout=$(realpath "$(dirname "$0")/../..")
mount -t tmpfs none "$work"
cd "$work"
ip link set lo up

# Releases are stripped too, and most of a test build is symbols.
mkdir stripped
for program in cairn cairn-operator kubectl-cairn; do strip -o "stripped/$program" "$programs/$program"; done
REPOSITORY=https://example.org/cairn DPKG_DEB_COMPRESSOR_TYPE=none "$checkout/.ci/package" . "$(dpkg --print-architecture)" stripped

for folder in etc usr var; do
    mkdir "$folder" "$folder.work"
    mount -t overlay overlay -o "lowerdir=/$folder,upperdir=$work/$folder,workdir=$work/$folder.work" "/$folder"
done
# The package's scripts must not reach this machine's systemd.
mount -t tmpfs none /run
export PATH=/usr/sbin:/usr/bin

# Starts the service as its unit says.
start() {
    unit() { sed -n "s/^$1=//p" /lib/systemd/system/cairn.service; }
    # shellcheck disable=SC2046 # The command has several words.
    (cd / && exec setpriv --reuid "$(unit User)" --regid "$(unit User)" --clear-groups $(unit ExecStart)) &
    server=$!
}
stop() { kill "$server" && wait "$server"; }

dpkg --install cairn_*.deb
start
[ "$(cairn put greeting hello --dial-timeout=60s --command-timeout=60s)" = OK ]
stop
[ "$(stat -c '%U %a' /var/lib/cairn)" = 'cairn 700' ]

# An upgrade keeps the configuration and the data.
echo 'log-level: warn' >> /etc/cairn/cairn.yaml
dpkg --install cairn_*.deb
grep -q log-level /etc/cairn/cairn.yaml
start
[ "$(cairn get greeting --print-value-only --dial-timeout=60s --command-timeout=60s)" = hello ]
stop
kubectl-cairn --help

dpkg --purge cairn
[ ! -e /usr/bin/cairn ]
[ ! -e /etc/cairn ]
[ -d /var/lib/cairn/member ]
