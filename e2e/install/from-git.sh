#!/usr/bin/env bash
# from-git.sh [FLAG…]: installs the last commit with `cargo install --git` and these flags, and runs README's first commands outside
# of the checkout.
set -euo pipefail
checkout=$(git -C "$(dirname "$0")" rev-parse --show-toplevel)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

cargo install --locked --git "file://$checkout" --root . "$@" cairn
[ "$(ls bin)" = cairn ]

# In namespaces of its own, the port is free, and the server ends with the shell.
PATH=$work/bin:$PATH unshare --map-root-user --net --pid --fork --kill-child bash -euxc '
    ip link set lo up
    cairn 2> server.log &
    [ "$(cairn put greeting hello --dial-timeout=60s)" = OK ]
    [ "$(cairn get greeting --print-value-only)" = hello ]'
