"""Lets Prometheus's own promtool evaluate scripts/alerts.yml, with one sample a minute."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from unittest import mock

import pytest
import yaml

from etcdmeta.agent.metrics import AgentMetrics
from etcdmeta.agent.status import AgentInfo
from etcdmeta.model.durations import MINUTE
from tests.alerts.generator import RULES_FILE

RULES = RULES_FILE.read_text()
_GROUPS = yaml.load(RULES, yaml.CSafeLoader)["groups"]
ALERTS = {rule["alert"] for group in _GROUPS for rule in group["rules"] if "alert" in rule}
IS_EXPECTED = bool(shutil.which("promtool")) or os.environ.get("CI") == "true"
STEADY_MINUTES = 5
"""While a cluster stays as it is, one evaluation in so many minutes shows which alerts fire."""


def promtool(*arguments):
    if not IS_EXPECTED:
        pytest.skip("install prometheus")
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def expect(job, minutes, fired, among, *, state="firing"):
    """Exactly the alerts ``fired``, of those that match ``among``, fire at some time in the first minutes."""
    ever = f'max_over_time(ALERTS{{job=~"{job}.*", alertstate=~"{state}", alertname=~"{among}"}}[1d])'
    samples = [{"labels": f'{{alertname="{alert}"}}', "value": 1} for alert in fired]
    return {"expr": f"group by (alertname) ({ever})", "eval_time": f"{minutes}m", "exp_samples": samples}


def selector(name, labels):
    return name + "{" + ",".join(f'{key}="{value}"' for key, value in labels.items()) + "}"


def parse(case, minutes, job):
    """The series of "metric label=value: samples; …", with samples in promtool's notation.

    A single number lasts all the time. The default labels are job=prod and instance=a; ``job`` goes before that name.
    ``instance=a,b`` gives both agents the series.
    """
    series = {}
    for part in case.split("; "):
        head, samples = part.split(": ")
        name, *pairs = head.split()
        labels = {"job": "prod", "instance": "a"} | dict(pair.split("=") for pair in pairs)
        for instance in labels["instance"].split(","):
            place = {"job": job + labels["job"], "instance": instance}
            key = selector("up" if name == "up" else f"etcdmeta_{name}", labels | place)
            series[key] = f"{samples}x{minutes}" if re.fullmatch(r"-?\d+", samples) else samples
    return series


def evaluate(series, expectations, alerts=(), *, every=1):
    """``every``: the minutes between two evaluations of the rules, which take most of the time."""
    inputs = [{"series": key, "values": values} for key, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": expectations, "alert_rule_test": alerts}
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as file:
        json.dump({"rule_files": [str(RULES_FILE)], "evaluation_interval": f"{every}m", "tests": [test]}, file)
        file.flush()
        promtool("test", "rules", file.name)


def scrape(store, minutes_later=0):
    """The samples that an agent with this store exports, if nothing happens for so long."""
    later = mock.Mock(now=lambda: time.time_ns() + minutes_later * MINUTE)
    with mock.patch.object(store.internal, "clock", later):
        return [sample for family in AgentMetrics(AgentInfo(store=store)).collect() for sample in family.samples]


def assert_alerts(store, fired, *, among=".*", minutes=35):
    """What fires if the cluster stays as it is now."""
    series = {selector("up", {"job": "prod", "instance": "a"}): f"1x{minutes}"}
    for name, labels, value, *_ in scrape(store, minutes):
        if name in RULES:
            step = 60 if name == "etcdmeta_cache_age_seconds" and store.freshness().state != "live" else 0
            series[selector(name, {"job": "prod", "instance": "a", **labels})] = f"{value:f}+{step}x{minutes}"
    evaluate(series, [expect("prod", minutes, fired, among)], every=STEADY_MINUTES)
