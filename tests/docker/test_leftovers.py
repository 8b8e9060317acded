"""What a killed run has left in Docker is removed by the next one. What a running one uses stays."""

import subprocess
import sys

import pytest

from tests.docker.compose import ROOT, run
from tests.docker.leftovers import ProjectLock, remove_dead_projects
from tests.store.worlds import wait_until

RUN = """
import sys
from tests.docker.compose import Compose

containers = Compose()
containers.compose("up", "--detach", "etcd-1")
print(containers.project, flush=True)
sys.stdin.read()
containers.remove()
"""


def count_objects(project):
    label = f"--filter=label=com.docker.compose.project={project}"
    return [len(run("docker", kind, "ls", "--quiet", label).split()) for kind in ("container", "network", "volume")]


@pytest.mark.long
@pytest.mark.docker
@pytest.mark.xdist_group("docker")
@pytest.mark.soak
def test_the_next_run_removes_what_a_terminated_one_has_left(docker):
    next_run = [sys.executable, "-m", "pytest", "--collect-only", __file__]
    with subprocess.Popen(
        [sys.executable, "-c", RUN], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as other:
        project = other.stdout.readline().decode().strip()
        before = count_objects(project)
        assert all(before)
        run(*next_run)
        assert count_objects(project) == before
        other.terminate()
        other.wait()
    run(*next_run)
    # A third run may have begun to remove them first.
    wait_until(lambda: count_objects(project) == [0, 0, 0], "nothing is left", 90)


def test_a_project_is_remembered_while_docker_does_not_work(tmp_path, monkeypatch, capsys):
    ProjectLock("etcdmeta-test-dead", tmp_path).release()
    monkeypatch.setenv("PATH", "")
    remove_dead_projects(tmp_path)
    assert "they stay until the next run" in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["etcdmeta-test-dead"]
