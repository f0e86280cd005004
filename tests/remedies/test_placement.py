"""Remedies for placed shards that lack voters, and for moves that cannot proceed."""

import json
import re
import shutil
from pathlib import Path

from clusters import Clusters, assert_recovered
from nodes import Node, command_in, until

PLACED = {"shards": 2, "replicas": 3}


def holders(nodes: list[Node], shard: int) -> list[Node]:
    """Waits until the shard is placed. In a new cluster, every node votes in it until the first move."""

    def voters() -> list[str]:
        return list(json.loads(nodes[0].run("holdfast cluster status -o json"))["per_shard"][shard]["voters"])

    placed = until(lambda: names if len(names := voters()) == PLACED["replicas"] else None, voters)
    return [node for node in nodes if node.name in placed]


def test_lost_shard_returns_with_its_holders_or_is_recovered(clusters: Clusters) -> None:
    nodes = clusters.start(5, cluster=PLACED)
    survivor, *lost = holders(nodes, 1)
    for node in lost:
        node.kill()
    survivor.until_advised("shard 1 has no leader", "start the missing nodes")
    for node in lost:
        node.start()
    assert_recovered(*nodes)

    survivor, *lost = holders(nodes, 1)
    for node in lost:
        node.kill()
    advice = survivor.until_advised("shard 1 has no leader", "--force")
    for node in lost:
        survivor.run(command_in(advice, "holdfast member remove").replace("NAME", node.name))
    recover = command_in(advice, "holdfast shard recover")
    assert "--yes" in survivor.run(recover)
    survivor.run(f"{recover} --yes")
    survivor.until_advised("only 3 of 5 expected voters", "Start more nodes with empty data directories")
    for node in lost:
        node.start_empty()
    assert_recovered(*nodes)


def test_unreachable_shard_returns_with_its_holders(clusters: Clusters) -> None:
    nodes = clusters.start(4, cluster=PLACED)
    stopped = holders(nodes, 1)
    [other] = [node for node in nodes if node not in stopped]
    for node in stopped:
        node.kill()
    advice = other.until_advised("shard 1 is unreachable", "Start the holders")
    listed = other.run(command_in(advice, "holdfast placement status"))
    assert all(node.name in listed for node in stopped)
    for node in stopped:
        node.start()
    assert_recovered(*nodes)


def test_shard_regains_its_voters(clusters: Clusters) -> None:
    nodes = clusters.start(4, cluster=PLACED)
    asked, _, down = holders(nodes, 1)
    down.kill()
    asked.until_advised("only 2 of 3 working voters", "Start the voters that are down")
    down.start()
    assert_recovered(*nodes)

    asked.run("holdfast placement pause")
    asked, _, lost = holders(nodes, 1)
    lost.kill()
    advice = asked.until_advised("only 2 of 3 working voters", "Moves are paused")
    asked.run(command_in(advice, "holdfast placement resume"))
    advice = asked.until_advised("only 2 of 3 working voters", "remove those that are lost")
    asked.run(f"holdfast member remove {lost.name}")
    asked.run(command_in(advice, "holdfast placement status"))
    asked.until_cleared("working voters")
    lost.start_empty()
    assert_recovered(*nodes)


def test_paused_removal_is_resumed(clusters: Clusters) -> None:
    nodes = clusters.start(4, cluster=PLACED)
    asked, _, leaving = holders(nodes, 1)
    asked.run("holdfast placement pause")
    asked.run(f"holdfast member remove {leaving.name}", 6)
    advice = asked.until_advised(f"the removal of {leaving.name} is blocked")
    asked.run(command_in(advice, "holdfast placement resume"))
    leaving.until_logged("this node was removed")
    leaving.start_empty()
    assert_recovered(*nodes)


def test_memory_node_joins_with_a_disk(clusters: Clusters) -> None:
    nodes = clusters.start(3, cluster=PLACED)
    added = clusters.add(nodes[0], storage={"engine": "memory"}, cluster={"replicas": None})
    added.start()
    added.until_logged("set `storage.engine: rocksdb` on it")
    added.restart(storage={"engine": "rocksdb"})
    assert_recovered(*nodes, added)


def test_spreading_restore_continues_with_its_voters_and_its_file(clusters: Clusters) -> None:
    first, *others = nodes = clusters.start(3, cluster=PLACED)
    first.run("holdfast snapshot save backup.snap")
    for node in nodes:
        node.kill()
        shutil.rmtree(node.data_dir)
    restored = first.run("holdfastd restore --config FILE --from backup.snap --spread")
    [image] = re.findall(r"loads the shards from (.*?);", restored)
    aside = Path(image).rename(clusters.directory / "aside")
    first.start()
    first.until_logged("start or promote the others")
    for node in others:
        node.start()
    first.until_logged("let this node read it")
    aside.rename(image)
    first.until_logged("the restore is complete")
    assert_recovered(*nodes)
