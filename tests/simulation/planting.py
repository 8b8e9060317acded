"""The rules in ``rules/``, each with a mistake that ``--plant`` puts into the nodes to break it."""

import ast
import inspect
import pkgutil
import tomllib
from collections import defaultdict
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


class Edit(NamedTuple):
    """Replaces ``old`` with ``new`` in the body of ``function`` (``module:Class.method``), or its whole ``body``."""

    function: str
    old: str = ""
    new: str = ""
    body: str = ""


class Rule(NamedTuple):
    """A documented rule, with the ``edits`` that break it.

    ``unchecked``: why the simulation does not notice that. Such a rule needs no edits, and names an ordinary ``test``.
    ``only``: the events with which to look for it, if too few seeds have them. ``options``: further ones for that.
    """

    name: str
    rule: str
    edits: tuple[Edit, ...] = ()
    unchecked: str = ""
    test: str = ""
    only: str = ""
    options: str = ""


def _load_rules():
    rules = {}
    for path in sorted(Path(__file__).with_name("rules").glob("*.toml")):
        try:
            for name, entry in tomllib.loads(path.read_text()).items():
                if name in rules:
                    raise ValueError(f"another file has [{name}], too; rename one of them")
                edits = tuple(Edit(**edit) for edit in entry.pop("edits", ()))
                rules[name] = Rule(name, edits=edits, **entry)
        except (TypeError, ValueError) as error:
            raise ValueError(f"correct tests/simulation/rules/{path.name}: {error}") from None
    return rules


RULES = _load_rules()


def plant(rule):
    """Breaks the rule in this process. The functions keep their identity, so imported aliases change too."""
    for function, code in compile_edits(rule).items():
        function.__code__ = code


def compile_edits(rule):
    """Returns the new code for each edited function, and changes nothing."""
    by_function, compiled = defaultdict(list), {}
    for edit in rule.edits:
        by_function[edit.function].append(edit)
    for name, edits in by_function.items():
        try:
            function = _find_function(name)
            compiled[function] = _compile(function.__code__, edits)
        except (ImportError, AttributeError, SyntaxError, ValueError) as error:
            raise ValueError(f"update [{rule.name}] in tests/simulation/rules/ to fit {name}: {error}") from error
    return compiled


def walk_code(code):
    """Yields the code, and that of all classes and functions within it."""
    yield code
    for inner in filter(inspect.iscode, code.co_consts):
        yield from walk_code(inner)


def _find_function(name):
    found = pkgutil.resolve_name(name)
    if isinstance(found, property):
        found = found.fget
    elif isinstance(found, cached_property):
        found = found.func
    return inspect.unwrap(getattr(found, "__func__", found))


def _compile(original, edits):
    # The class around it gives a method its name and its `super()`. The blank lines keep the line numbers.
    owner = original.co_qualname.rpartition(".")[0]
    header = (f"class {owner}:" if owner else "") + "\n" * (original.co_firstlineno - 1)
    tree = ast.parse(header + _replace_texts(inspect.getsource(original), edits))
    (definition,) = tree.body[0].body if owner else tree.body
    for edit in edits:
        if edit.body:
            definition.body = ast.parse("\n" * definition.lineno + edit.body).body
    if original.co_freevars:  # A function keeps its closure, even if an edit removes its `super()`.
        definition.body.insert(0, ast.copy_location(ast.Nonlocal(list(original.co_freevars)), definition))
    tree.body[:0] = ast.parse("from __future__ import annotations").body
    module = compile(tree, original.co_filename, "exec")
    (code,) = (each for each in walk_code(module) if each.co_qualname == original.co_qualname)
    if (code.co_flags ^ original.co_flags) & _GENERATOR_FLAGS:
        raise ValueError("the edit changes whether it is a generator")
    return code


def _replace_texts(source, edits):
    for edit in edits:
        if not edit.body:
            if (count := source.count(edit.old)) != 1:
                raise ValueError(f"{edit.old!r} occurs {count} times, but must occur once")
            source = source.replace(edit.old, edit.new)
    return source
