name: test
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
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
          # Tests of upgrades build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version-file: e2e/go.mod
          cache-dependency-path: e2e/**/go.sum
      - run: .ci/run
