name: nightly
on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  # Together the shards take longer than the six hours that a job may run.
  shards:
    strategy:
      fail-fast: false
      matrix:
        # A part is every fifth line of `.ci/full list`. No part may get both `release` and `stock-readme`: its disk is too small.
        part: [1/5, 2/5, 3/5, 4/5, 5/5]
    uses: ./.github/workflows/test.yml
    with:
      part: ${{ matrix.part }}
