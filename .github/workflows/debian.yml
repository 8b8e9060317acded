# Runs one command for ci.yml or nightly.yml.
#
# .ci/run needs Debian and root: it installs Debian's InfluxDB and Chromium, and downloads etcd from Debian's archive.
# GitHub's runners have Ubuntu, so the script runs in a Debian container. That container has a Docker engine of its own,
# because the tests reach the ports of their containers on 127.0.0.1.
name: On Debian

on:
  workflow_call:
    inputs:
      command:
        description: What to run in the checkout
        type: string
        required: true
      timeout-minutes:
        type: number
        required: true

permissions:
  contents: read

jobs:
  test:
    # Do not use a self-hosted runner: the container below is privileged, and runs the code of pull requests.
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.timeout-minutes }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests install the previous release from the history
          persist-credentials: false

      # The base image has git, curl and openssl. .ci/run installs the other programs that the tests need, except these:
      # Docker, venv for Debian's Python, systemd (a test checks the agent's unit file), and micromamba (scripts/matrix
      # gets Pythons with it).
      - name: Build a Debian image
        run: |
          docker build --tag etcdmeta-ci - <<'DOCKERFILE'
          FROM python:3.11-bookworm
          RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
              docker.io docker-compose python3-venv systemd
          COPY --from=mambaorg/micromamba:2.9.0 /bin/micromamba /usr/local/bin/micromamba
          DOCKERFILE

      # --privileged is for the inner Docker engine, and for the tests that mount small file systems. That engine also
      # needs the runner's cgroups, and a volume because it cannot keep its images on an overlay file system.
      # --init reaps the orphans of the processes that the tests kill.
      - name: Run the tests
        env:
          COMMAND: ${{ inputs.command }}
        run: |
          docker run --rm --init --privileged --cgroupns=host --ulimit nofile=65536 --env CI=true --env COMMAND \
            --volume /var/lib/docker --volume "$PWD:/checkout:ro" etcdmeta-ci bash -euc '
              dockerd >/var/log/dockerd.log 2>&1 &
              if ! timeout 60 sh -c "until docker info >/dev/null 2>&1; do sleep 1; done"; then
                cat /var/log/dockerd.log
                exit 1
              fi
              # The copy belongs to root. git refuses to work in the repository of another user.
              cp -R /checkout /work
              cd /work
              bash -euc "$COMMAND"
            '
