#!/usr/bin/env bash
# podman.sh ARGUMENT…: Podman with a store of its own in the target folder.
# podman.sh prepare FOLDER: builds the Dockerfile there, so that a later build needs no network, and copies its programs to FOLDER.
#
# No registry is asked for a base image. Each has a stand-in: Debian 12 with this machine's Rust or Go.
set -euo pipefail
store=$CARGO_TARGET_DIR/podman
mkdir -p "$store/tmp"
# Cache mounts are kept in TMPDIR. With chroot, a build has the caller's network and needs no control groups.
export TMPDIR=$store/tmp BUILDAH_ISOLATION=chroot CONTAINERS_REGISTRIES_CONF=$store/registries.conf
podman=(podman --root "$store/images" --runroot "$store/run" --tmpdir "$store/state" --cgroup-manager cgroupfs --events-backend none)
[ "$1" = prepare ] || exec unshare --mount "${podman[@]}" "$@"

self=$(realpath "$0")
cd "$(dirname "$0")/../.."
printf '[[registry]]\nlocation = "%s"\n%s = true\n' docker.io blocked localhost:5000 insecure > "$CONTAINERS_REGISTRIES_CONF"

# stand_in IMAGE TOOLCHAIN
stand_in() {
    local name more=()
    name=$(grep -o "docker.io/library/$1:[^ ]*" Dockerfile)
    ! "$self" image exists "$name" || return 0
    [ -z "$2" ] || more=(-C / etc/ssl/certs/ca-certificates.crt -C "$(dirname "$2")" "$(basename "$2")")
    tar --create --exclude='*/share/doc' --exclude='*.deb' -C "$CARGO_TARGET_DIR/debug/tools/debian12" . "${more[@]}" |
        "$self" import --quiet --change "ENV PATH=${2:+/${2##*/}/bin:}/usr/local/bin:/usr/sbin:/usr/bin" - "$name"
}
stand_in debian ''
stand_in rust "$(rustc --print sysroot)"
stand_in golang "$(go -C e2e env GOROOT)"

# The tag keeps a stage from the pruning below.
for image in build tools cairn cairn-operator; do "$self" build --target $image --tag prepared-$image .; done

container=$("$self" create prepared-build true)
trap '"$self" rm "$container" > /dev/null' EXIT
"$self" cp "$container:/out/." "$2"
"$self" image prune --force > /dev/null
