"""Keeps users' text from being interpreted by a terminal, a spreadsheet or a shell."""

from __future__ import annotations

import json
import os
import re
import shlex

# What JSON leaves unescaped. The joiners U+200C and U+200D are not among these, because some scripts need them.
_HIGH_CONTROLS = (
    r"\x7f-\x9f"  # DEL and the C1 controls
    r"\u2028\u2029"  # line breaks
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u206f"  # marks that reorder or reshape text
    r"\xad\u180e\u200b\u2060-\u2064\ufeff\ufff9-\ufffb\U000e0000-\U000e007f"  # invisible characters
    r"\ud800-\udfff"  # bytes of imported names that are not UTF-8
)
_JSON_CONTROL = re.compile(f"[{_HIGH_CONTROLS}]")
_CONTROL = re.compile(rf"[\x00-\x1f{_HIGH_CONTROLS}]")
_FORMULA = re.compile(r'[\s"]*[=+\-@]')  # spreadsheets may drop spaces and quotes first

QUOTED_TEXT = r"""(?<!\w)(?:'(?:[^'\\\n]|\\.)*'|"(?:[^"\\\n]|\\.)*")(?!\w)"""
"""A pattern for a text in quotes, as `repr` writes it. An apostrophe within a word, or behind it, begins none."""
_NEEDS_QUOTES = re.compile(r"""`|etcdmeta |(?<!\w)['"]""")


def escape_controls(text: str, keep: str = "") -> str:
    r"""Write control characters as ``\n``, ``\x1b`` and so on, except those in ``keep``."""
    if text.isprintable():
        return text
    return _CONTROL.sub(lambda found: found[0] if found[0] in keep else ascii(found[0])[1:-1], text)


def escape_json(text: str) -> str:
    """Return JSON of the same value, without control characters in its strings."""
    if text.isascii() and "\x7f" not in text:
        return text
    return _JSON_CONTROL.sub(lambda found: json.dumps(found[0])[1:-1], text)


def quote_text(text: str) -> str:
    """A user's text for a message: in quotes if it could be taken for a suggested command, or leaves a quote open."""
    return repr(text) if _NEEDS_QUOTES.search(re.sub(QUOTED_TEXT, " ", text)) else text


def fit_text(text: str, max_bytes: int) -> str:
    """Return the text as one printable line, cut to ``max_bytes`` of UTF-8. Other characters become spaces."""
    printable = "".join(letter if letter.isprintable() else " " for letter in text)
    return printable.encode()[:max_bytes].decode(errors="ignore")


def defuse_formula(text: str) -> str:
    """Put an apostrophe before a text that a spreadsheet would compute."""
    return f"'{text}" if _FORMULA.match(text) else text


def quote_word(word: str) -> str:
    """Quote one word for a shell. The result is printable, and has no backtick, which would end a printed command."""
    if word.isprintable() and "`" not in word:
        return f"'{word}'" if re.fullmatch(r"=[^']*", word) else shlex.quote(word)  # zsh expands =name
    stored = word.encode("utf-8", "surrogateescape")
    return "$'" + re.sub(rb"[^\w./:=,-]", lambda found: b"\\%03o" % found[0][0], stored).decode() + "'"


def quote_arguments(*names: str, options: str = "") -> str:
    """The end of a printed command: ``names`` as its arguments, also if one begins with ``-``, and its ``options``."""
    words = list(map(quote_word, names))
    words = [options, "--", *words] if any(name.startswith("-") for name in names) else [*words, options]
    return " ".join(filter(None, words))


def quote_path(path: str | os.PathLike[str]) -> str:
    """A path as an argument of any program."""
    text = os.fspath(path)
    return quote_word(f"./{text}" if text.startswith("-") else text)
