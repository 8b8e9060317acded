"""What a version offers, and which part of that its manual shows. Both are words by subject: ``command db drop: -y``.

``python -m tests.compat.manual COMMIT`` records the second for a release, in manual.txt. The rules compare names and
start no server. So they take a route, a metric or a key of an HTTP response for offered if the source has its string.
"""

import inspect
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from pathlib import Path
from unittest.mock import patch

import etcdmeta
from etcdmeta.api.offered import find_members, find_offered, is_described, unwrap_member
from etcdmeta.cli import node_program
from etcdmeta.cli.manual import list_topics, read_pages
from etcdmeta.cli.runtime import settings
from etcdmeta.cli.runtime.app import make_root_command
from etcdmeta.errors import EtcdMetaError
from etcdmeta.testing import plugin

RECORD = Path(__file__).with_name("manual.txt")
PACKAGE = Path(etcdmeta.__file__).parent


def load_listed():
    """Returns the public objects by their paths."""
    listed = tomllib.loads((PACKAGE / "api" / "public_names.toml").read_text())["intended"]
    offered = find_offered()
    return {f"{module}.{name}": offered[f"{module}.{name}"] for module, names in listed.items() for name in names}


def list_keywords(value):
    if hasattr(value, "model_fields"):
        return [f"{name}=" for name in value.model_fields]
    if not is_described(value) or (inspect.isclass(value) and issubclass(value, Exception)):
        return []
    return [f"{name}=" for name in inspect.signature(value).parameters]


def describe_python():
    for path, value in load_listed().items():
        module, _, name = path.rpartition(".")
        yield f"import {module}", [name]
        yield f"call {path}", list_keywords(value)
        for member, owner in find_members(value).items() if inspect.isclass(value) else ():
            yield f"class {path}", [member]
            yield f"call {path}.{member}", list_keywords(unwrap_member(vars(owner).get(member)))
    yield "fixtures", [name for name, value in vars(plugin).items() if "Fixture" in type(value).__name__]


def describe_commands():
    def list_flags(command):
        options = [option for option in command.params if option.param_type_name == "option"]
        return [flag for option in options for flag in (*option.opts, *option.secondary_opts)]

    root = make_root_command()
    yield "command", [*list_flags(root), *root.list_commands(None)]
    for noun in root.list_commands(None):
        group = root.get_command(None, noun)
        verbs = getattr(group, "commands", {})
        yield f"command {noun}", [*list_flags(group), *verbs]
        yield from ((f"command {noun} {verb}", list_flags(command)) for verb, command in verbs.items())
    with patch.object(node_program, "main", lambda program: program.command):
        yield "program etcdmeta.reference", list_flags(node_program.run_node_program(None, None))
    yield "help", ["api", *list_topics()]
    yield "settings", [spec.name for spec in settings._SETTING_SPECS]
    yield "settings [agent]", [spec.name for spec in settings._AGENT_SPECS]
    for spec in settings._SETTING_SPECS:
        suffix = spec.name.upper().replace("-", "_")
        yield "variables", [f"ETCDMETA_{suffix}", *[f"ETCDCTL_{suffix}"] * spec.etcdctl]


def list_properties(schema):
    """Yields the keys at all depths."""
    if isinstance(schema, dict):
        yield from schema.get("properties", ())
        schema = list(schema.values())
    for part in schema if isinstance(schema, list) else ():
        yield from list_properties(part)


def describe_files():
    for file in (PACKAGE / "schemas" / "json").glob("*.json"):
        yield f"json {file.stem}", list_properties(json.loads(file.read_text()))
    for file in [*PACKAGE.glob("deploy/*"), PACKAGE.parent / "docker-compose.yml"]:
        yield "variables", re.findall(r"ETCDMETA_\w+", file.read_text())
    for file in PACKAGE.rglob("*.py"):
        text, path = file.read_text(), file.relative_to(PACKAGE.parent).with_suffix("")
        strings = re.findall(r'"([\w/-]+)[{"]', text)
        yield "variables", re.findall(r'"(ETCDMETA_\w+)"', text)
        yield "headers", [string for string in strings if string.startswith("X-")]
        yield "keys", strings
        yield "routes", [string for string in strings if string.startswith("/") and "etcdmeta" not in string]
        if "page" in path.parts:
            yield "routes", [f"/api/v1/{string}" for string in strings]
        if re.search("metric_families|prometheus_client", text):
            names = [f"etcdmeta_{string.removeprefix('etcdmeta_')}" for string in strings]
            yield "metrics", [name + suffix for name in names for suffix in ("", "_total")]
        if '__name__ == "__main__"' in text:
            program = ".".join(path.parts).removesuffix(".__main__")
            yield "programs", [program]
            yield f"program {program}", [string for string in strings if string.startswith("--")]


def describe_offer():
    offer = defaultdict(set)
    for subject, words in (*describe_python(), *describe_commands(), *describe_files()):
        offer[subject].update(words)
    return offer


def select_python(offer, pages):
    """Yields the members and keywords of what the manual's code names, and of the classes that these lead to."""
    code = [" ".join(re.findall(r"```(?s:.*?)```|`[^`]+`", page)) for page in pages]
    words_by_page = [{*re.findall(r"\w+", text), *re.findall(r"\w+=", text)} for text in code]
    shown = set().union(*words_by_page)
    first_paths = {id(value): (path, value) for path, value in reversed(load_listed().items())}
    by_name = {path.rpartition(".")[2]: (path, value) for path, value in first_paths.values()}

    def select_keywords(path):
        beside = set().union(*(words for words in words_by_page if path.rpartition(".")[2] in words))
        return f"call {path}", offer[f"call {path}"] & beside

    names = sorted(shown & by_name.keys())
    for name in names:  # It grows meanwhile.
        path, value = by_name[name]
        yield select_keywords(path)
        types = [getattr(value, "__annotations__", {}).get("return")]
        of_all_errors = find_members(EtcdMetaError) if EtcdMetaError in getattr(value, "__mro__", ())[1:] else ()
        for member, owner in find_members(value).items() if inspect.isclass(value) else ():
            if member in shown and member not in of_all_errors:
                yield f"class {path}", {member}
                yield select_keywords(f"{path}.{member}")
                types.append(inspect.get_annotations(owner).get(member))
                types.append(getattr(unwrap_member(vars(owner).get(member)), "__annotations__", {}).get("return"))
        names += sorted(set(re.findall(r"\w+", str(types))) & by_name.keys() - set(names))


def select_shown(offer, pages):
    manual = "\n".join(pages)
    words = {*re.findall(r"[\w-]+", manual), *re.findall(r"--([\w-]+)", manual)}  # A flag is also a setting.
    keys = set(re.findall(r'"([a-z]\w+)":', manual))
    shown = {
        "json": keys | set(re.findall(r"`(?:[\w.\[\]]*\.)?(\w+)`", manual)),
        "keys": keys,
        "routes": set(re.findall(r"(?:[`\d]|GET |POST )(/[\w/-]+)", manual)),
        "help": set(re.findall(r"etcdmeta help ([\w-]+)", manual)),
        "programs": set(re.findall(r"python3? -m ([\w.]+)", manual)),
    }
    yield from select_python(offer, pages)
    for subject, offered in offer.items():
        kind, _, name = subject.partition(" ")
        if kind == "import":
            yield subject, offered
        elif kind not in ("class", "call") and (kind != "program" or name in shown["programs"]):
            yield subject, offered & shown.get(kind, words)


def format_record():
    record = defaultdict(set)
    pages = [(PACKAGE.parent / "README.md").read_text(), *read_pages().values()]
    for subject, words in select_shown(describe_offer(), pages):
        record[subject] |= words
    lines = [f"{subject}: {' '.join(sorted(words))}\n" for subject, words in sorted(record.items()) if words]
    return "".join([f"# What the manual of {etcdmeta.__version__} shows. Written by tests/compat/manual.py.\n", *lines])


def record(commit):
    """Runs this file on the package of that commit."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=PACKAGE.parent)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)
        environ = os.environ | {"PYTHONPATH": folder}
        RECORD.write_bytes(subprocess.check_output([sys.executable, "-P", __file__], env=environ))


if __name__ == "__main__":
    if len(sys.argv) > 1:
        record(sys.argv[1])
    else:
        print(format_record(), end="")
