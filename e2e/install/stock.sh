#!/usr/bin/env bash
# stock.sh readme TARGET…: runs these targets of make on the last commit, in a clean Debian 13 that has only Rust, Go, make and git.
# stock.sh kernel: boots that system under qemu, with Debian's kernel and systemd, and runs stock-guest.sh there.
#
# The system's changes go to an overlay in a temporary folder. In namespaces of its own, no mount or process outlives the script.
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ $$ -ne 1 ]; then
    work=$(mktemp -d "$CARGO_TARGET_DIR/stock.XXXXXX")
    trap 'rm -rf --one-file-system "$work"' EXIT
    WORK=$work unshare --mount --pid --fork --kill-child --mount-proc e2e/install/stock.sh "$@"
    exit
fi

programs=$CARGO_TARGET_DIR/debug system=$WORK/system
mkdir "$WORK"/{system,upper,work}
mount -t overlay overlay -o "lowerdir=$programs/tools/debian13,upperdir=$WORK/upper,workdir=$WORK/work" "$system"
for folder in dev proc sys; do mount --rbind "/$folder" "$system/$folder"; done
# The way to the package registries is this machine's.
cp --dereference --remove-destination /etc/{hosts,resolv.conf} "$system/etc"
cp /etc/ssl/certs/ca-certificates.crt "$system/etc/ssl/certs"
mkdir "$system/cairn"

# inside COMMAND…: runs it in the system's /cairn. After a plain chroot, the command could not make a mount namespace.
inside() {
    # shellcheck disable=SC2016
    unshare --mount sh -ec 'cd "$0" && pivot_root . mnt && cd /cairn && exec /usr/bin/env -i "$@"' "$system" \
        HOME=/root PATH=/opt/rust/bin:/opt/go/bin:/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive "$@"
}

# lend FOLDER PATH-INSIDE [MOUNT-OPTIONS]
lend() { mkdir -p "$system$2" && mount --bind -o "${3:-ro}" "$1" "$system$2"; }

# A package that conflicts with containerd and runc and has their commands, as that of Docker does.
install_like_docker() {
    inside bash -ec '
        cd "$(mktemp -d)" && apt-get update -qq && apt-get download -qq containerd runc 2> /dev/null
        for package in *.deb; do dpkg-deb --extract "$package" files; done
        mkdir files/DEBIAN
        printf "%s\n" "Package: containerd.io" "Version: 1" "Architecture: all" "Maintainer: none" "Description: stand-in" \
            "Conflicts: containerd, runc" "Provides: containerd, runc" > files/DEBIAN/control
        dpkg-deb -Znone --build files docker.deb && dpkg --install docker.deb' > /dev/null
}

try_readme() {
    git clone --quiet --no-hardlinks . "$system/cairn"
    lend "$(rustc --print sysroot)" /opt/rust
    lend "$(go -C e2e env GOROOT)" /opt/go
    # Containers cannot keep their layers on an overlay.
    mkdir -m 1777 "$WORK/tmp" "$WORK/cache"
    lend "$WORK/tmp" /tmp rw
    lend "$WORK/cache" /root/.cache rw
    install_like_docker

    for target; do
        if [ "$target" != run ]; then
            inside make "$target"
            continue
        fi
        inside make server
        # In a network of its own, the port is free.
        unshare --net --pid --fork --kill-child bash -ec "system='$system'; $(declare -f inside)"'
            ip link set lo up
            inside make run &
            inside target/cairn put greeting hello --dial-timeout=120s
            [ "$(inside target/cairn get greeting --print-value-only)" = hello ]'
    done
    # `make deps` asks for the space of a whole gate, which it does not use.
    mount -t tmpfs -o size=40G tmpfs "$system/root/.cache"
    inside make deps tools TOOLS=etcd34
    inside dpkg-query --status containerd.io | grep -x 'Status: install ok installed'
    inside sh -c '! command -v chromium && ! command -v java'
}

try_kernel() {
    cp -r .ci charts e2e/install/stock-guest.sh "$system/cairn"
    inside .ci/needs kubernetes > /dev/null
    inside apt-get install -y -qq --no-install-recommends linux-image-cloud-amd64 tiny-initramfs systemd-sysv dbus kmod > /dev/null

    local copies=$system/cairn/programs
    mkdir -p "$copies/tools"
    for program in cairn cairn-operator kubectl-cairn k8s; do strip -o "$copies/$program" "$programs/$program"; done
    cp "$programs"/tools/{node,dns,pause,helm,etcdctl,etcdutl} "$copies/tools"
    CAIRN_PROGRAMS=$copies "$programs/k8s" images "$system/cairn/images" cairn cairn-operator
    REPOSITORY=https://example.org/cairn DPKG_DEB_COMPRESSOR_TYPE=none .ci/package "$system/cairn" amd64 "$copies"
    inside sh -c 'apt-get install -y -qq ./cairn_*.deb' > /dev/null

    printf '%s\n' '[Unit]' SuccessAction=poweroff-force FailureAction=poweroff-force '[Service]' Type=oneshot User=root \
        WorkingDirectory=/cairn ExecStart=/cairn/stock-guest.sh StandardOutput=tty > "$system/etc/systemd/system/guest.service"
    echo '127.0.0.1 localhost' > "$system/etc/hosts"
    umount --lazy "$system"/{dev,proc,sys}
    mkfs.ext4 -q -d "$system" "$WORK/disk" 6G

    timeout --foreground 1h qemu-system-x86_64 -cpu Nehalem -smp 2 -m 4G -nic none -display none -serial stdio -no-reboot \
        -kernel "$system"/boot/vmlinuz-* -initrd "$system"/boot/initrd.img-* \
        -append 'root=/dev/nvme0n1 rw console=ttyS0 quiet mitigations=off systemd.unit=guest.service' \
        -drive "file=$WORK/disk,format=raw,if=none,id=disk,cache=unsafe" -device nvme,drive=disk,serial=1 < /dev/null | tee "$WORK/log"
    grep -q '^the guest has passed' "$WORK/log"
}

"try_$1" "${@:2}"
