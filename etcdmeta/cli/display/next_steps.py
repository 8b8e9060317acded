"""Formats the advice of `etcdmeta.report.advice` for the end of a screen."""

from __future__ import annotations

from collections.abc import Iterable

from etcdmeta.cli.display.table import RenderOptions
from etcdmeta.cli.display.text import escape_unprintable, to_ascii, wrap_text, wrap_words
from etcdmeta.report.advice import Advice


def next_lines(advice: Iterable[Advice], options: RenderOptions, label: str = "Next: ") -> list[str]:
    """Return the lines, the first with the label.

    A remark that does not fit behind its command goes above it. It is never left out, because it can be a condition.
    """
    indent, width, lines = " " * len(label), options.width, []
    for step in advice:
        texts = (options.complete(escape_unprintable(text)) for text in step)
        command, remark = map(to_ascii, texts) if options.ascii else texts
        line = f"{indent}{command}  # {remark}" if remark else indent + command
        if not command:
            lines += wrap_text(remark, width, indent)
        elif width is None or options.count_rows([line]) == options.count_rows([indent + command]):
            lines.append(line)
        else:
            lines += [*wrap_words(f"{remark}:", width, f"{indent}# ", f"{indent}# "), indent + command]
    return [label + lines[0][len(label) :], *lines[1:]] if lines else []
