"""Writes the stub from which editors and type checkers learn the methods of `AsyncMetaStore`."""

import ast
import builtins
import inspect
import subprocess
import sys
import textwrap
import typing
from pathlib import Path

from etcdmeta.store import async_methods

STUB = Path(async_methods.__file__).with_suffix(".pyi")
HEAD = '''\
# Written by scripts/gen-async-stub from the methods of MetaStore. Do not edit.

from contextlib import AbstractAsyncContextManager

from etcdmeta.store.async_store import AsyncMetaStore
from etcdmeta.store.metastore import MetaStore
from etcdmeta.threads import Threads
{imports}

class AsyncMethods:
    """Base class of `AsyncMetaStore`."""

    sync: MetaStore
    _threads: Threads
'''


def write_stub():
    imports, methods = set(), []
    for wrapper in vars(async_methods.AsyncMethods).values():
        if not hasattr(wrapper, "__wrapped__"):
            continue
        original = inspect.unwrap(wrapper)
        for function in typing.get_overloads(original) or [original]:
            declaration = _declare(function, inspect.getdoc(original), is_async=inspect.iscoroutinefunction(wrapper))
            imports.update(_find_imports(declaration, sys.modules[original.__module__]))
            if isinstance(wrapper, classmethod):
                # Jedi cannot follow `Self` through `async with`.
                declaration.returns = ast.parse("AbstractAsyncContextManager[AsyncMetaStore]", mode="eval").body
            methods.append(textwrap.indent(ast.unparse(declaration), "    "))
    text = HEAD.format(imports="\n".join(sorted(imports))) + "\n\n".join(methods)
    return _run_ruff(["format"], _run_ruff(["check", "--select=I,F401", "--fix"], text))


def _declare(function, docstring, *, is_async):
    """The definition of a function, with only the docstring as its body."""
    (definition,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    if "\n" in docstring:
        docstring = textwrap.indent(docstring, "    ").lstrip() + "\n    "
    definition.body = [ast.Expr(ast.Constant(docstring))]
    return ast.AsyncFunctionDef(**vars(definition)) if is_async else definition


def _find_imports(declaration, module):
    """The statements that import the names in a declaration, from where its module has them."""
    statements = (node for node in ast.walk(ast.parse(inspect.getsource(module))) if isinstance(node, ast.ImportFrom))
    sources = {alias.name: statement.module for statement in statements for alias in statement.names}
    for node in ast.walk(declaration):
        if isinstance(node, ast.Name) and not hasattr(builtins, node.id):
            yield f"from {sources.get(node.id, module.__name__)} import {node.id}"


def _run_ruff(arguments, text):
    command = [sys.executable, "-m", "ruff", *arguments, "--quiet", "--stdin-filename", STUB, "-"]
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout


if __name__ == "__main__":
    STUB.write_text(write_stub())
