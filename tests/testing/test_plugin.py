"""The pytest fixtures in a separate project, with the examples of the docstrings."""

from __future__ import annotations

import re
import textwrap

import pytest

import etcdmeta.testing
from etcdmeta.testing import plugin

pytest_plugins = ["pytester"]


def examples(text: str | None) -> list[str]:
    """The indented blocks after ``::``."""
    return [textwrap.dedent(block) for block in re.findall(r"::\n\n((?:    .*\n|\n)+)", text or "")]


@pytest.fixture
def project(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> pytest.Pytester:
    """A project with the ``conftest.py`` of the docstring."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # it needs no other plugin, and they are slow to load
    conftest, _ = examples(plugin.__doc__)
    pytester.makeconftest(conftest)
    return pytester


@pytest.mark.long
def test_examples_pass_and_every_test_has_its_own_store(project: pytest.Pytester) -> None:
    (example,) = examples(etcdmeta.testing.__doc__)
    project.makepyfile(test_package=example, test_plugin=examples(plugin.__doc__)[1])
    project.makepyfile(
        """
        import threading

        import pytest

        SEEN = []

        @pytest.mark.parametrize("turn", [1, 2])
        @pytest.mark.parametrize("kind", ["meta_store", "etcd_store"])
        def test_store(request, kind, turn):
            store = request.getfixturevalue(kind)
            assert store.snapshot().cluster is not None
            assert store.snapshot().nodes() == store.snapshot().databases() == ()
            store.add_node("db-1:8088")
            store.create_database("metrics")
            SEEN.append((kind, store.cluster_name, store))

        def test_stores_were_different_and_are_closed(etcd_cluster, etcd_prefix):
            assert len(etcd_cluster.members) == 3
            assert len({name for kind, name, _ in SEEN if kind == "etcd_store"} | {etcd_prefix}) == 3
            for _, _, store in SEEN:
                with pytest.raises(Exception, match="closed"):
                    store.snapshot()
            kept = etcd_cluster.etcdctl("get", "--prefix", "--keys-only", "/etcdmeta/")
            for kind, name, _ in SEEN:
                assert (f"/etcdmeta/{name}/state/cluster" in kept) == (kind == "etcd_store")
        """
    )
    result = project.runpytest_subprocess("-p", "no:cacheprovider")
    result.assert_outcomes(passed=8)
    result.stdout.fnmatch_lines(["etcd *from*"])


@pytest.mark.long
@pytest.mark.soak
def test_seed_is_printed_and_can_be_repeated(project: pytest.Pytester) -> None:
    project.makepyfile(
        """
        def test_random(seed, rng):
            print("drew", rng.random())
            assert seed == 7
        """
    )
    failed = project.runpytest_subprocess("-p", "no:cacheprovider", "--seed=8")
    failed.assert_outcomes(failed=1)
    failed.stdout.fnmatch_lines(["seed 8: repeat with --seed=8"])
    project.runpytest_subprocess("-p", "no:cacheprovider", "--seed=7").assert_outcomes(passed=1)
