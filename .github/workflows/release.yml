name: release
on:
  push:
    tags: ["v*"]
  # These build a release and publish nothing. A tag can read only the caches of main, and GitHub drops those after a week.
  schedule:
    - cron: "17 3 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: The tag names the version
        if: github.ref_type == 'tag'
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml || { echo "Cargo.toml has another version than $version"; exit 1; }
          grep -Fx "## $version" CHANGELOG.md || { echo "CHANGELOG.md has no section $version"; exit 1; }

  gate:
    needs: check
    if: github.ref_type == 'tag'
    uses: ./.github/workflows/test.yml

  shards:
    needs: check
    if: github.ref_type == 'tag'
    uses: ./.github/workflows/nightly.yml

  plugin:
    needs: check
    strategy:
      matrix:
        include:
          - {runner: macos-15, platform: darwin-arm64, program: kubectl-cairn}
          - {runner: macos-15-intel, platform: darwin-amd64, program: kubectl-cairn}
          - {runner: windows-2025, platform: windows-amd64, program: kubectl-cairn.exe}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      AWS_LC_SYS_PREBUILT_NASM: 1
      CARGO_PROFILE_RELEASE_STRIP: symbols
      CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS: -C target-feature=+crt-static -C link-arg=-stack:8388608
      PLATFORM: ${{ matrix.platform }}
      PROGRAM: target/release/${{ matrix.program }}
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: target
          key: plugin-${{ matrix.platform }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}
          restore-keys: plugin-${{ matrix.platform }}-
      - run: |
          cargo build --locked --release -p plugin
          "$PROGRAM" --help
          .ci/krew pack dist "$PLATFORM" "$PROGRAM"
      - uses: actions/upload-artifact@v4
        with:
          name: plugin-${{ matrix.platform }}
          path: dist

  dist:
    needs: plugin
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95-bookworm
      volumes: ["/:/host"]
    env:
      XDG_CACHE_HOME: /cache
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          # The gate has the same key. If this job saved its few packages first, the gate could not save its own.
          go-cache: "false"
      - uses: actions/cache@v4
        with:
          path: |
            /cache/cairn/rocksdb-*
            /cache/cairn/target/release
            /cache/cairn/target/*/release
          key: dist-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'rust-toolchain.toml') }}
          restore-keys: dist-
      - uses: actions/download-artifact@v5
        with:
          pattern: plugin-*
          merge-multiple: true
          path: /tmp/dist
      - env:
          KEY: ${{ github.ref_type == 'tag' && secrets.SIGNING_KEY || '' }}
        run: |
          key=none
          if [ -n "$KEY" ]; then key=$(mktemp) && printf '%s\n' "$KEY" > "$key"; fi
          unset KEY
          make dist DIST=/tmp/dist REPOSITORY="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            REGISTRY="ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" SIGNING_KEY="$key"
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: /tmp/dist
          retention-days: 3

  publish:
    needs: [gate, shards, dist]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - run: |
          if gh release view "$GITHUB_REF_NAME" > /dev/null; then echo "$GITHUB_REF_NAME is published already: raise the version"; exit 1; fi
          podman login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          .ci/publish dist
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag \
            --notes "See the [changes]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
