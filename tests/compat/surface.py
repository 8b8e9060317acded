"""Everything that a version offers, as lines ``kind name: words``, and what today's code lacks of such lines.

``scripts/record-release`` runs this module as it is in the commit of a release.
"""

from __future__ import annotations

import http.client
import inspect
import json
import pkgutil
import re
import sys
import tempfile
import tomllib
from contextlib import closing
from functools import cache
from importlib import import_module
from pathlib import Path

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto

import etcdmeta
from etcdmeta import errors
from etcdmeta.cli.manual import list_topics
from etcdmeta.embedded import Cluster
from tests.compat.python_surface import describe_python, find_python_breaks
from tests.compat.versions import SURFACES, Version

SOURCE = Path(etcdmeta.__file__).parents[1]


@cache
def _modules():
    found = pkgutil.walk_packages(etcdmeta.__path__, "etcdmeta.")
    return [import_module(module.name) for module in found if "._" not in module.name]


def _find(*names):
    """A part of the command line, which has one of these names."""
    modules = [vars(module) for module in _modules() if module.__name__.startswith("etcdmeta.cli")]
    return next(module[name] for name in names for module in modules if name in module)


def describe_commands():
    root = _find("make_root_command", "root")()
    with root.make_context("etcdmeta", [], resilient_parsing=True) as context:
        commands = {"etcdmeta": root}
        for noun in root.list_commands(context):
            command = root.get_command(context, noun)
            commands |= {f"{noun} {verb}".strip(): c for verb, c in getattr(command, "commands", {"": command}).items()}
        shared = set(_flags(root, context))
        for name, command in commands.items():
            arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
            words = [f"${number}" + "..." * (p.nargs < 0) for number, p in enumerate(arguments, 1)]
            words += [f"${number}={value}" for number, p in enumerate(arguments, 1) for value in _choices(p)]
            flags = set(_flags(command, context))
            yield f"command {name}", [*words, *sorted(flags if command is root else flags - shared)]
            required = [p for p in command.params if p.required]
            yield f"required {name}", [f"${arguments.index(p) + 1}" if p in arguments else p.opts[0] for p in required]


def _flags(command, context):
    """``--flag``, ``--option=``, ``--repeatable=...``, and ``--option=value`` for each value that it lists."""
    for option in command.get_params(context):
        if option.param_type_name == "option":
            suffix = "" if option.is_flag or option.count else "=" + "..." * option.multiple
            yield from (name + suffix for name in (*option.opts, *option.secondary_opts))
            yield from (f"{option.opts[0]}={value}" for value in _choices(option))


def _choices(parameter):
    return [getattr(choice, "value", choice) for choice in parameter.type_descriptor.choices or ()]


def describe_pages():
    yield "help pages", sorted(["api", *list_topics()])


def describe_settings():
    for spec in _find("_SETTING_SPECS", "_KINDS"):
        choices = getattr(spec, "choices", None) or getattr(spec, "allowed", ())
        yield f"setting {spec.name}", [f"default={spec.default}", *choices, *["ETCDCTL"] * spec.etcdctl]
    yield "setting [agent]", sorted(getattr(spec, "name", spec) for spec in _find("_AGENT_SPECS", "AGENT_KEYS"))
    project = tomllib.loads((SOURCE / "pyproject.toml").read_text())["project"]
    yield "package extras", sorted(project["optional-dependencies"])
    plugin = vars(import_module("etcdmeta.testing.plugin"))
    yield "package fixtures", sorted(name for name, value in plugin.items() if "Fixture" in type(value).__name__)


def describe_errors():
    codes = vars(inspect.getmodule(_find("PartlyDone")))
    exit_code = codes.get("find_exit_code") or codes["code_of"]
    classes = {value for module in _modules() for value in vars(module).values() if type(value) is type}
    for error in classes:
        if issubclass(error, errors.EtcdMetaError) and not error.__name__.startswith("_"):
            bases = [base.__name__ for base in error.__mro__[1:] if base not in errors.EtcdMetaError.__mro__]
            yield f"error {error.reason}", [f"exit={exit_code(error.__new__(error))}", *bases]
    yield "exit codes", [f"{name}={code}" for name, code in codes.items() if name.isupper() and type(code) is int]


def describe_json():
    """From ``schemas/json``. Other tests check that these files are current, and that the output obeys them."""
    for file in (SOURCE / "schemas" / "json").glob("*.json"):
        schema = json.loads(file.read_text())
        for path, required, words in _describe_objects(schema, schema.get("$defs", {}), file.stem):
            is_envelope = path == file.stem and "items" in required
            yield f"json {'envelope' if is_envelope else path}", words
            if path == f"{file.stem}.items":
                yield f"csv {file.stem}", required


def _describe_objects(schema, definitions, path):
    """Words are ``key:type``, or ``key`` for a string; with ``?`` if it may be null."""
    for variant in _variants(schema, definitions):
        for inner in (variant.get("items"), variant.get("additionalProperties")):
            if isinstance(inner, dict):
                yield from _describe_objects(inner, definitions, path)
        words = []
        for key, value in variant.get("properties", {}).items():
            found = [part.get("type", "string") for part in _variants(value, definitions)]
            types = {name for names in found for name in ([names] if isinstance(names, str) else names)}
            words.append(
                f"{key}:{'|'.join(sorted(types - {'null'}))}".removesuffix(":string") + "?" * ("null" in types)
            )
            yield from _describe_objects(value, definitions, f"{path}.{key}")
        if words:
            yield path, variant.get("required", []), words


def _variants(schema, definitions):
    return [definitions.get(part.get("$ref", "").rpartition("/")[2], part) for part in schema.get("anyOf", [schema])]


def describe_protobuf():
    for module in _modules():
        if module.__name__.endswith("_pb2") and module.DESCRIPTOR.package in {"etcdmeta.v1", "etcdmeta.agent.v1"}:
            file = FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
            yield from _describe_messages(file.package, file.message_type, file.enum_type)
            for service in file.service:
                for rpc in service.method:
                    words = ["in" + "-stream" * rpc.client_streaming, "out" + "-stream" * rpc.server_streaming]
                    types = [name.rpartition(".")[2] for name in (rpc.input_type, rpc.output_type)]
                    yield f"rpc {file.package}.{service.name}/{rpc.name}", [*map("{}={}".format, words, types)]


def _describe_messages(scope, messages, enums):
    for enum in enums:
        yield f"proto {scope}.{enum.name}", [f"{value.number}={value.name}" for value in enum.value]
    for message in messages:
        words = []
        for field in message.field:
            kind = field.type_name.rpartition(".")[2] or FieldDescriptorProto.Type.Name(field.type)[5:].lower()
            words.append(f"{field.number}={field.name}:{kind}" + "[]" * (field.label == field.LABEL_REPEATED))
        yield f"proto {scope}.{message.name}", words
        yield from _describe_messages(f"{scope}.{message.name}", message.nested_type, message.enum_type)


def describe_http(endpoints, cluster, paths):
    """The metrics of a running agent, which of these paths it serves, and the keys of its JSON that no schema has."""
    with tempfile.TemporaryDirectory() as directory:
        version = Version(SOURCE, Path(directory), endpoints, cluster)
        with (
            version.agent("db-1") as agent,
            etcdmeta.MetaStore.open(f"agent://{agent.address}", cluster=cluster) as store,
        ):
            store.create_database("metrics")
            store.create_shard_group("metrics", "autogen", 0)
            for path in paths:
                answers = {method: _request(agent.http_address, method, path) for method in ("GET", "POST")}
                methods = [method for method, keys in answers.items() if keys is not None]
                yield from [(f"route {path}", methods)] * bool(methods)
                yield from [(f"json {path}", answers["GET"])] * bool(answers["GET"])
            agent.wait_until(lambda: "pass_ended_timestamp_seconds{" in agent.get("/metrics"))
            text = agent.get("/metrics")
    for name, kind in re.findall(r"^# TYPE (etcdmeta_\w+) (\w+)", text, re.MULTILINE):
        samples = " ".join(re.findall(rf"^{name}(?:_count)?{{.*", text, re.MULTILINE))
        yield f"metric {name}", [kind, *sorted(set(re.findall(r'(\w+=)"', samples)))]


def _request(address, method, path):
    """None if it is not served. Otherwise the keys of a JSON answer, of a list's items, or of an envelope's summary."""
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method, path)
        response = connection.getresponse()
        # Without --data-url, /write answers as InfluxDB that it cannot.
        if response.status in {404, 405} or (response.status == 501 and "X-Influxdb-Version" not in response.headers):
            return None
        if response.headers.get_content_type() != "application/json" or response.status == 204:
            return []
        document = json.load(response)
    if isinstance(document, list):
        return sorted({f"[].{key}" for item in document for key in item})
    return sorted(f"summary.{key}" for key in document["summary"]) if "items" in document else sorted(document)


def describe_interfaces(endpoints, cluster, paths):
    """Everything but the Python surface: ``kind name`` → words."""
    parts = describe_commands(), describe_settings(), describe_errors(), describe_json(), describe_protobuf()
    parts += describe_pages(), describe_http(endpoints, cluster, paths)
    return {name: words for part in parts for name, words in part}


# --- comparing


def read_surface(release):
    lines = (SURFACES / f"{release}.txt").read_text().splitlines()
    return dict(line.partition(": ")[::2] for line in lines if not line.startswith("#"))


def find_breaks(recorded, today):
    """Yields a line for each thing that is gone or has changed. ``today``: from `describe_interfaces`."""
    for key, text in recorded.items():
        (kind, _, name), words = key.partition(" "), text.split()
        if kind == "python":
            yield from (f"python {path} {problem}" for path, problem in find_python_breaks(name, text))
        elif key not in today:
            yield f"{key} is gone"
        elif kind == "csv":
            yield from [f"{key} has other positions"] * (today[key][: len(words)] != words)
        elif kind != "required":
            # A value that is never null any more, or an option that became repeatable, breaks nothing.
            yield from (f"{key} lost {w}" for w in words if not {w, w.removesuffix("?"), f"{w}..."} & {*today[key]})
        if kind == "command":
            needed = set(today.get(f"required {name}", ())) - set(recorded.get(f"required {name}", "").split())
            yield from (f"{key} needs {word}" for word in needed)


# --- recording


def record(release, file):
    manual = "\n".join(page.read_text() for page in [SOURCE / "README.md", *sorted(SOURCE.glob("etcdmeta/docs/*.md"))])
    paths = {path.replace("ID", "1") for path in re.findall(r"`(?:GET |POST )?(/[\w/]*)[`?]", manual)}
    with Cluster(1, unsafe_no_fsync=True) as etcd:
        found = describe_interfaces(etcd.endpoints, "surface", {"/", *paths})
    lines = {name: " ".join(words) for name, words in found.items() if words or not name.startswith("required")}
    lines |= {f"python {path}": text for path, text in describe_python()}
    head = f"# What etcdmeta {etcdmeta.__version__} (commit {release}) offers. Written by scripts/record-release.\n"
    text = "".join(f"{name}: {words}\n" if words else f"{name}\n" for name, words in sorted(lines.items()))
    file.write_text(head + text)


if __name__ == "__main__":
    record(sys.argv[1], Path(sys.argv[2]))
