"""The hooks of .pre-commit-config.yaml refuse what scripts/test refuses, and leave all other files alone."""

import re
import shlex
import shutil
import subprocess

import pytest
import yaml

from tests.docs.pages import ROOT

GOOD = "numbers = [1, 2]\n"
UNUSED_IMPORT = "import os\n"
UNFORMATTED = "numbers = [1,2]\n"


def find_refusing_hooks(checkout, name):
    """Runs the hooks on one file as pre-commit does: a hook refuses a commit if it fails or changes the file."""
    (repository,) = yaml.safe_load((ROOT / ".pre-commit-config.yaml").read_text())["repos"]
    refusing = []
    for hook in repository["hooks"]:
        if not re.search(hook["files"], name):
            continue
        before = (checkout / name).read_text()
        done = subprocess.run([*shlex.split(hook["entry"]), name], cwd=checkout, check=False, timeout=60)
        if done.returncode != 0 or (checkout / name).read_text() != before:
            refusing.append(hook["id"])
    return refusing


@pytest.mark.parametrize(
    ("name", "text", "refusing"),
    [
        ("etcdmeta/example.py", GOOD, []),
        ("etcdmeta/example.py", UNUSED_IMPORT, ["ruff-check"]),
        ("tests/example.py", UNUSED_IMPORT, ["ruff-check"]),
        ("tests/example.py", UNFORMATTED, ["ruff-format"]),
        ("etcdmeta/docs/example.md", f"```python\n{GOOD}```\n", []),
        ("etcdmeta/docs/example.md", f"```python\n{UNFORMATTED}```\n", ["ruff-format"]),
        ("etcdmeta/records/pb/generated.py", UNUSED_IMPORT + UNFORMATTED, []),
        ("scripts/example.py", UNUSED_IMPORT + UNFORMATTED, []),
    ],
)
def test_which_hooks_refuse_a_file(tmp_path, name, text, refusing):
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / ".venv").symlink_to(ROOT / ".venv")
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text(text)
    assert find_refusing_hooks(tmp_path, name) == refusing
