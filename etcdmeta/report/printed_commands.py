"""Makes the commands that screens, notes and errors suggest act on the same cluster when they are pasted.

The code that suggests a command does not know how the user connected; it may even run in an agent. It writes the plain
command in one of two forms, and `add_connection_flags` completes it before the text is laid out:

- within a sentence, between backticks;
- on a line of its own, optionally after a label such as ``Next:``. A remark follows behind ``#``.

Only our own words are completed. Messages and next steps are, but screens are not, except for the parts that ask for
it. Within all of these, a user's text stands in quotes, by ``!r`` or `quote_text`, and quoted text is never changed.

Arguments are real names, quoted by `etcdmeta.quoting`. A command is never cut or wrapped: the terminal continues a
long line on the next row, and copies it as one line.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import takewhile
from typing import Any

from etcdmeta.quoting import QUOTED_TEXT, quote_word

COMMAND_NAMES = (
    "health", "check", "watch", "history", "query", "export", "import", "backup", "restore", "demo", "cluster",
    "node", "agent", "db", "rp", "group", "shard", "plan", "cq", "sub", "user", "etcd", "help", "config", "version",
    "completion", "record", "job",
)  # fmt: skip
_CLUSTER_FLAGS = ("config", "context", "endpoints", "cluster")
_TLS_FLAGS = ("cacert", "cert", "key")
OWN_TOKEN_FILE = "own_token_file"
"""Among the flags of an agent. Only its own user can read that file, so only commands that need a token name it."""
_COMMANDS_THAT_ASK_AGENTS = (["agent", "status"], ["cluster", "recover"], ["restore"])
_CREDENTIALS = re.compile(r"(^|,|//)(?:(?!//)[^,])*@")
_WORD = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
_COMMAND = re.compile(
    rf"{QUOTED_TEXT}|"
    r"(?P<before>`|^ *(?:\w+: +)?)etcdmeta "
    rf"(?P<arguments>(?:-|(?:{'|'.join(COMMAND_NAMES)})\b)[^`\n]*)",
    re.MULTILINE,
)


def add_connection_flags(text: str, flags: Mapping[str, Any]) -> str:
    """Return the text with the connection flags among ``flags`` in each of its commands. Passwords are left out.

    Settings from the environment and the configuration file are not repeated, because they apply to the next command,
    too. A flag that a command already has stays as it is.
    """

    def complete(match: re.Match[str]) -> str:
        if match["arguments"] is None:
            return match[0]
        first, *others = _WORD.findall(match["arguments"])
        added = _select_flags([first, *takewhile(lambda word: word not in ("#", "--"), others)], flags)
        return f"{match['before']}{' '.join(['etcdmeta', *map(quote_word, added)])} {match['arguments']}"

    return _COMMAND.sub(complete, text) if "etcdmeta " in text else text


def has_command(text: str) -> bool:
    """Whether the text suggests a command, and therefore must not be cut."""
    return any(match["arguments"] for match in _COMMAND.finditer(text))


def without_password(name: str, value: str) -> str:
    """Return the value of a setting without the password in ``USER:PASSWORD`` or ``USER:PASSWORD@HOST``."""
    if name == "endpoints":
        return _CREDENTIALS.sub(r"\1", value)
    return value.partition(":")[0] if name == "user" else value


def _asks_agents(words: list[str], flags: Mapping[str, Any]) -> bool:
    has_agents = any(word.startswith(("agent://", "agents://")) for word in (*words, flags.get("endpoints") or ""))
    return has_agents or any(words[: len(command)] == command for command in _COMMANDS_THAT_ASK_AGENTS)


def _select_flags(words: list[str], flags: Mapping[str, Any]) -> list[str]:
    """Return the flags and values that a command with the arguments ``words`` lacks."""
    names: tuple[str, ...] = (*_CLUSTER_FLAGS, "user", *_TLS_FLAGS, "token-file")
    if words[0] in ("help", "completion") or "--help" in words:
        names = ()
    elif any(word.startswith("agent://") for word in words):  # agents do not take etcd's credentials
        names = (*_CLUSTER_FLAGS, "token-file")
    elif any(word.startswith("agents://") for word in words):
        names = (*_CLUSTER_FLAGS, *_TLS_FLAGS, "token-file")
    own_token = flags.get(OWN_TOKEN_FILE) if _asks_agents(words, flags) else None
    flags = {**flags, "token-file": flags.get("token_file") or own_token}
    # A value with line breaks is not a name or a path. It may be a private key that was given instead of its file.
    missing = [name for name in names if flags.get(name) and "\n" not in flags[name] and f"--{name}" not in words]
    added = [word for name in missing for word in (f"--{name}", without_password(name, flags[name]))]
    return [*added, "--no-sync"] if names and flags.get("no_sync") and "--no-sync" not in words else added


def add_flags_to_summary(summary: Mapping[str, Any], flags: Mapping[str, Any]) -> dict[str, Any]:
    """The summary of a listing, with the connection flags in the commands that its troubles name."""
    completed = dict(summary)
    if "troubles" in summary:
        completed["troubles"] = [t | {"text": add_connection_flags(t["text"], flags)} for t in summary["troubles"]]
    if "reasons" in summary:
        completed["reasons"] = [add_connection_flags(reason, flags) for reason in summary["reasons"]]
    return completed
