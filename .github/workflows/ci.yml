# Runs the parts of .ci/run side by side. Together they have all checks and tests.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        part: [package, simulation, tests, long, versions]
    uses: ./.github/workflows/debian.yml
    with:
      command: .ci/run ${{ matrix.part }}
      timeout-minutes: 45
