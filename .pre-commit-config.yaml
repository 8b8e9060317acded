# Runs ruff on the staged files before each commit. The hooks use the ruff of .venv and look at the same folders as
# scripts/test, so the two never disagree. To set them up, see .github/CONTRIBUTING.md.
repos:
  - repo: local
    hooks:
      # pre-commit names each file on the command line. Without --force-exclude, ruff would then ignore the exclusions
      # in pyproject.toml, and check or rewrite generated code.
      - id: ruff-check
        name: ruff check
        language: system
        entry: .venv/bin/ruff check --force-exclude
        files: ^(etcdmeta|tests)/.*\.pyi?$
      - id: ruff-format
        name: ruff format
        language: system
        entry: .venv/bin/ruff format --force-exclude
        # ruff also formats the Python examples in Markdown files.
        files: ^(etcdmeta|tests)/.*\.(pyi?|md)$
