name: test
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      part:
        description: Run a part of the shards, such as 2/5, and not the gate.
        type: string

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ inputs.part }}
  cancel-in-progress: true

jobs:
  gate:
    name: ${{ inputs.part && 'shards' || 'gate' }}
    runs-on: ubuntu-24.04
    # In a private repository a runner has two virtual CPUs, and the first run has no cache.
    timeout-minutes: 360
    # The gate wants Debian and root. It starts a Kubernetes in namespaces of its own, so the container is privileged.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
      volumes: ["/:/host"]
    env:
      # A volume of the runner: containerd cannot keep its snapshots on the container's overlay.
      TMPDIR: /__w/_temp
      # No later run could use the incremental files, which take gigabytes.
      CARGO_INCREMENTAL: 0
      CACHED: |
        /usr/local/cargo/registry/cache
        /usr/local/cargo/registry/index
        ~/.cache/cairn/rocksdb-*
        ~/.cache/cairn/target/debug/.fingerprint
        ~/.cache/cairn/target/debug/build
        ~/.cache/cairn/target/debug/deps
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests read the charts of the last release.
          fetch-depth: 0
          persist-credentials: false
      # The runner has not loaded this module, and only the runner has the modules of its kernel.
      - run: chroot /host modprobe br_netfilter
      # Without zstd, the cache actions fall back to the much slower gzip.
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends zstd
      - uses: ./.github/actions/prepare
      - id: cache
        uses: actions/cache/restore@v4
        with:
          path: ${{ env.CACHED }}
          key: rust-${{ hashFiles('rust-toolchain.toml', '.ci/unity-cxx') }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
          restore-keys: rust-${{ hashFiles('rust-toolchain.toml', '.ci/unity-cxx') }}-
      - if: ${{ !inputs.part }}
        run: .ci/run
      # Several shards refuse the Node of Debian 12.
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      # The linters of the workflows and of the console's scripts.
      - if: ${{ !inputs.part }}
        run: eval "$(make -s env)" && .ci/mirrored make full SHARD='pins console'
      - if: inputs.part
        shell: bash
        env:
          PART: ${{ inputs.part }}
        run: |
          shards=$(.ci/full list | split --number="r/$PART" | xargs)
          # make does not install PostgreSQL, because its package starts a server. In this container it does not.
          if [[ $(xargs .ci/full needs <<< "$shards") == *postgresql* ]]; then
            DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends postgresql
          fi
          make full SHARD="$shards"
      # A repository has 10 GB of caches, and all runs can read those of main. Cairn's own crates are compiled again in a new
      # checkout, so only the dependencies are worth that space.
      - id: clean
        if: github.event_name == 'push' && github.ref == 'refs/heads/main' && steps.cache.outputs.cache-hit != 'true'
        run: eval "$(make -s env)" && cargo clean --locked --workspace
      - if: steps.clean.outcome == 'success'
        uses: actions/cache/save@v4
        with:
          path: ${{ env.CACHED }}
          key: ${{ steps.cache.outputs.cache-primary-key }}
