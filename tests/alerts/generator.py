"""Updates the parts of scripts/alerts.yml that follow from the table of troubles. See scripts/gen-alerts."""

import re
from pathlib import Path

from etcdmeta.report.trouble_kinds import Severity, TroubleKind

RULES_FILE = Path(__file__).parents[2] / "scripts" / "alerts.yml"
KINDS = {str(kind): kind for kind in TroubleKind}
_LABELS = re.compile(r"^( +)trouble: (\S+)\n(?: +severity: .*\n)?", re.MULTILINE)
_OTHERS = re.compile(r'(?<=etcdmeta_cluster_trouble\{trouble=~")[^"]*')

_LEFT_OUT = {
    TroubleKind.SHARDS_DEGRADED,  # These two are only consequences.
    TroubleKind.SHARDS_IN_MAINTENANCE,
    TroubleKind.NO_MAJORITY,  # EtcdmetaEtcdUnavailable stands for it.
    TroubleKind.NO_ANSWER,  # These two occur only with the trouble of EtcdmetaCatchUpSlow or EtcdmetaCopyStalled.
    TroubleKind.NO_ROOM,
    TroubleKind.MOVES_STUCK,  # EtcdmetaServiceWaits stands for it, unless its cause has an alert.
    TroubleKind.ETCD_DEFECTS,  # Agents do not export it, because they have no --any-version.
}
"""The troubles that no alert names, and for which EtcdmetaOtherTrouble must not fire either."""


def update_rules(rules):
    """Puts a severity after each label ``trouble``, and lists the troubles without an alert in EtcdmetaOtherTrouble."""
    named = {KINDS[name] for _, name in _LABELS.findall(rules)}
    serious = (kind for kind in TroubleKind if kind.severity in (Severity.CRITICAL, Severity.WARNING))
    rules, count = _OTHERS.subn("|".join(str(kind) for kind in serious if kind not in named | _LEFT_OUT), rules)
    assert count == 1, "only EtcdmetaOtherTrouble may select troubles by a pattern"
    return _LABELS.sub(
        lambda found: "{0}trouble: {1}\n{0}severity: {2}\n".format(*found.groups(), KINDS[found[2]].severity), rules
    )


if __name__ == "__main__":
    RULES_FILE.write_text(update_rules(RULES_FILE.read_text()))
