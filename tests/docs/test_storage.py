"""What the page "A node from your storage" tells an operator to do."""

import pytest

from etcdmeta.demo.nodes import reference_nodes
from etcdmeta.demo.writer import ask_node
from tests.docs.pages import ROOT, CommandLine, read_blocks

PAGE = ROOT / "etcdmeta" / "docs" / "storage.md"


@pytest.mark.long
def test_a_damaged_shard_is_copied_again(etcd_cluster, etcd_store, tmp_path):
    [recipe] = [block.text for block in read_blocks(PAGE) if "damaged file" in block.text]
    take_out, copy = recipe.replace(" 5 ", " 1 ").replace("n2", "n1").replace("n3", "n2").splitlines()
    settings = {"ETCDMETA_ENDPOINTS": etcd_cluster.endpoints[0], "ETCDMETA_CLUSTER": etcd_store.cluster_name}
    terminal = CommandLine(settings)
    with reference_nodes(2, tmp_path) as (intact, damaged):
        for node in (intact, damaged):
            node.start("--endpoints", etcd_cluster.endpoints[0], "--cluster", etcd_store.cluster_name, "--ttl", "60")
        etcd_store.create_database("metrics", replicas=2)
        assert ask_node(intact.host, "/write?db=metrics&min_copies=2", "m v=1 1", timeout=60).is_success
        (damaged.shards / "1.sqlite").write_text("not a database")

        printed = terminal.run(f"{take_out} --yes")
        assert terminal.exit_code == 0, printed
        (damaged.shards / "1.sqlite").rename(tmp_path / "set-aside")
        printed = terminal.run(f"{copy} --timeout 2m")
        assert terminal.exit_code == 0, printed

        intact.kill()
        assert ask_node(damaged.host, "/read?db=metrics", timeout=60).text == "m v=1 1\n"
