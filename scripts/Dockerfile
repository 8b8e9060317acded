# Image of the agent. Build it in the top directory: docker build --file scripts/Dockerfile --tag etcdmeta-agent .
# It also contains the reference node, which takes the same options: docker-compose.yml selects it as the entry point.
# Without access to a registry: run scripts/base-image, and add --build-arg BASE_IMAGE=etcdmeta-base:local.
ARG BASE_IMAGE=python:3.11-slim
FROM ${BASE_IMAGE}

ENV PATH=/opt/etcdmeta/bin:$PATH \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PYTHONUNBUFFERED=1
# The data directory: mount a volume here. Docker gives a new volume the owner of this directory.
WORKDIR /var/lib/etcdmeta
EXPOSE 8188
# Uses the standard gRPC health service, which reports SERVING once the agent has data. For an agent with TLS, replace
# this check by one with a certificate that may read.
# On a busy machine, starting Python can take far longer than the agent's answer. So only the call's timeout is short.
HEALTHCHECK --interval=5s --timeout=30s --retries=3 --start-period=2m CMD ["python", "-c", "\
import grpc\n\
from grpc_health.v1 import health_pb2, health_pb2_grpc\n\
with grpc.insecure_channel('127.0.0.1:8188') as channel:\n\
    answer = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=4)\n\
raise SystemExit(answer.status != health_pb2.HealthCheckResponse.SERVING)\n"]
ENTRYPOINT ["etcdmeta", "agent", "run"]

# Installs the dependencies with pinned hashes. setuptools comes first: etcd3 is a source distribution, and its build
# must not download the newest setuptools. This is a layer of its own, because the source changes more often.
COPY scripts/build.lock scripts/runtime.lock /tmp/locks/
RUN python3 -m venv /opt/etcdmeta \
    && pip install --quiet --require-hashes --requirement /tmp/locks/build.lock \
    && pip install --quiet --require-hashes --no-build-isolation --use-pep517 --requirement /tmp/locks/runtime.lock \
    && rm -r /tmp/locks \
    && groupadd --gid 8188 etcdmeta \
    && useradd --uid 8188 --gid etcdmeta --no-create-home --home-dir /var/lib/etcdmeta --shell /usr/sbin/nologin etcdmeta \
    && install --directory --mode=0700 --owner=etcdmeta --group=etcdmeta /var/lib/etcdmeta

COPY . /opt/source
RUN pip install --quiet --no-deps --no-build-isolation /opt/source && rm -r /opt/source
USER etcdmeta
