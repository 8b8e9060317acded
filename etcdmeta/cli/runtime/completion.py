"""What the shell offers for each parameter, and the scripts that ask for it.

Typer's own scripts offer file names whenever the program offers nothing. These do so only if the program asks for it
with its exit code.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from etcdmeta.cli.runtime.known_names import complete_names, find_name_kind
from etcdmeta.cli.tree import COMPLETE_VARIABLE

OFFER_FILES = 3
OFFER_FOLDERS = 4

SCRIPTS: Final[Mapping[str, str]] = {
    "bash": rf"""_etcdmeta_completion() {{
    local IFS=$'\n' words
    words=$(env COMP_WORDS="${{COMP_WORDS[*]}}" COMP_CWORD="$COMP_CWORD" {COMPLETE_VARIABLE}=complete_bash "$1")
    case $? in
        {OFFER_FILES}) compopt -o default ;;
        {OFFER_FOLDERS}) compopt -o dirnames ;;
    esac
    COMPREPLY=($words)
}}
complete -F _etcdmeta_completion etcdmeta""",
    "zsh": rf"""#compdef etcdmeta
_etcdmeta_completion() {{
    local action
    action=$(env _TYPER_COMPLETE_ARGS="${{words[1,$CURRENT]}}" {COMPLETE_VARIABLE}=complete_zsh etcdmeta)
    case $? in
        {OFFER_FILES}) compset -P '--*='; _files ;;
        {OFFER_FOLDERS}) compset -P '--*='; _files -/ ;;
        *) [[ $action != _files ]] && eval $action ;;
    esac
}}
compdef _etcdmeta_completion etcdmeta""",
    "fish": rf"""function __etcdmeta_completion
    set -l parts (string match -r -- '^(--[^=]*=|)(.*)' (commandline -ct))
    env {COMPLETE_VARIABLE}=complete_fish _TYPER_COMPLETE_FISH_ACTION=get-args \
        _TYPER_COMPLETE_ARGS=(commandline -cp) etcdmeta | string replace -r -- '^' "$parts[2]"
    switch $pipestatus[1]
        case {OFFER_FILES}
            __fish_complete_path "$parts[3]" | string replace -r -- '^' "$parts[2]"
        case {OFFER_FOLDERS}
            __fish_complete_directories "$parts[3]" | string replace -r -- '^' "$parts[2]"
    end
end
complete --no-files --arguments '(__etcdmeta_completion)' --command etcdmeta""",
}
"""By the name of the shell."""

_PATHS: Final = {"FILE": OFFER_FILES, "SOURCE": OFFER_FILES, "COMMAND": OFFER_FILES, "DIR": OFFER_FOLDERS}


def find_completer(group: str, command: str, metavar: str, option: str | None) -> Callable[[Any], list[str]] | None:
    """Return the function that completes a parameter with this ``metavar``, or None if there is nothing to offer.

    It offers paths for ``FILE`` or ``DIR``, the words of ``on|off``, or names in the cluster: see `find_name_kind`.
    """
    word = re.sub(r"[][.]", "", metavar)
    if word in _PATHS:
        return lambda ctx: _ask_for_paths(ctx, _PATHS[word])
    if "|" in word:
        return lambda ctx: [choice for choice in word.split("|") if choice != "N"]  # noqa: ARG005  N is any number
    kind = find_name_kind(group, command, metavar, option)
    return None if kind is None else lambda ctx: complete_names(ctx, kind)


def _ask_for_paths(ctx: Any, exit_code: int) -> list[str]:
    ctx.obj.completion_exit_code = exit_code
    return []
