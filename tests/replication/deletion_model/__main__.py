import sys

from tests.replication.deletion_model import covered_point, later_write, version
from tests.replication.deletion_model.tombstone import Setting
from tests.replication.model_search import show


def main(nodes=3):
    """Returns whether an invariant fails although nothing was left out."""
    for part in (version, covered_point, later_write):
        for ingredient, setting in part.INGREDIENTS.items():
            show(f"without {ingredient}", *part.check(setting._replace(without=ingredient)))
    settings = {
        "with two copies, on two nodes": Setting(attempts=2),
        "with a fault during the deletion, on two nodes": Setting(faults=1),
        "with a fault after the deletion": Setting(nodes, faults=1, begins_acknowledged=True),
        "with a restore after the deletion": Setting(nodes, begins_acknowledged=True),
    }
    failures = [show("the version", *version.check(Setting(nodes)))]
    for title, setting in settings.items():
        failures.append(show(f"the covered point, {title}", *covered_point.check(setting)))
        failures.append(show(f"a later write, {title}", *later_write.check(setting)))
    return any(failures)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
