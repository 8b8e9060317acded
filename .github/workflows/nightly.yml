# Runs the simulation and each kind of scripts/soak with new seeds, and the versions that CI leaves out.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        command:
          - scripts/simulate --minutes 120
          - scripts/simulate --minutes 120 --seconds 120
          - .ci/soak --minutes 60
          - .ci/soak points --minutes 30
          - scripts/soak year --seed ${{ github.run_number }}
          - .ci/soak tests --minutes 0
          - scripts/matrix
          - scripts/oldest-pyarrow
    uses: ./.github/workflows/debian.yml
    with:
      command: ${{ matrix.command }}
      timeout-minutes: 300
