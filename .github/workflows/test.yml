name: test
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The gate wants Debian and root. It starts a Kubernetes in namespaces of its own, so the container is privileged.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --cgroupns=host
    env:
      # A volume of the runner: containerd cannot keep its snapshots on the container's overlay.
      TMPDIR: /__w/_temp
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests read the charts of released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: e2e/go.mod
          cache-dependency-path: e2e/**/go.sum
      - run: .ci/run
      # The linters of the workflows and of the console's scripts. The latter refuse the Node of Debian 12.
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      - run: eval "$(make -s env)" && .ci/mirrored make full SHARD='pins console'
