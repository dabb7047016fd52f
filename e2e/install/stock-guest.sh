#!/usr/bin/env bash
# Runs in the virtual machine of `stock.sh kernel`: the package's units under systemd, then a Kubernetes with one EtcdCluster.
set -euxo pipefail
[ "$(systemd-detect-virt)" = qemu ]
export CAIRN_SLOWDOWN=20 ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s PATH=/cairn/programs:$PATH
trap 'journalctl --no-pager -n 40 -u "cairn*"; tail -n 15 ~/.cache/cairn/k8s/{,run/}logs/*.log; k8s kubectl describe pods -A' ERR

# The server and the archiver work within the hardening of their units.
echo NO_PROXY=from-the-file >> /etc/cairn/cairn.env
timeout 120 systemctl start cairn
grep -q from-the-file "/proc/$(systemctl show --value -p MainPID cairn)/environ"
cairn put greeting hello
install -d -o cairn /srv/archive
echo 'BACKUP_FLAGS=--archive /srv/archive' >> /etc/cairn/backup.env
systemctl start cairn-backup
timeout 180 sh -c 'until find /srv/archive -name verification.json | grep .; do sleep 2; done'
cairn backup verify --archive /srv/archive
for unit in cairn-backup cairn; do
    [ "$(systemctl show --value -p NRestarts $unit)" = 0 ]
    systemctl stop $unit
    [ "$(systemctl show --value -p Result $unit)" = success ]
done

# This is a stock system: control groups of version 2 only, and br_netfilter as a module that is not loaded.
grep -w hugetlb /sys/fs/cgroup/cgroup.controllers
[ ! -e /proc/sys/net/bridge ]
settings() { sysctl kernel.panic kernel.panic_on_oops vm.overcommit_memory; }
before=$(settings)

.ci/needs kubernetes
k8s up --nodes 1
k8s load images/*.tar
k8s helm install cairn-operator /cairn/charts/cairn-operator --set image.registry=cairn.test,serverImage.registry=cairn.test
k8s kubectl wait crd/etcdclusters.cairn.dev --for=condition=Established --timeout=5m
k8s kubectl create --validate=false -f - <<< '{"apiVersion": "cairn.dev/v1alpha1", "kind": "EtcdCluster", "metadata": {"name": "db"}, "spec": {"replicas": 1}}'
k8s kubectl wait etcdclusters/db --for=condition=Ready --timeout=20m
k8s kubectl cairn status db
k8s down

[ "$(settings)" = "$before" ]
[ "$(sysctl -n net.bridge.bridge-nf-call-iptables)" = 0 ]
[ -z "$(find /sys/fs/cgroup -maxdepth 1 -name 'cairn-*')" ]
echo the guest has passed
