"""The generated part of the commands page."""

from __future__ import annotations

import re

from tests.docs.reference import PAGE, find_commands


def test_each_option_is_described_with_its_command_or_named_there_as_a_common_one() -> None:
    parts = (part.partition("\n") for part in PAGE.read_text().split("\n## "))
    sections = {title: " ".join(text.split()) for title, _, text in parts}
    for name, command in find_commands().items():
        common = re.findall(r"--[\w-]+", "".join(re.findall(r"Common options:(?: --\S+)+", sections[name])))
        for option in command.params:
            if option.param_type_name == "option" and not option.hidden:
                home = "Common options" if set(option.opts) & set(common) else name
                assert option.opts[0] in sections[home], name
                # Without spaces, because a word that is wider than its column is broken.
                assert "".join(option.help.split()) in sections[home].replace(" ", ""), name
    assert PAGE.read_text().count("Do not ask for confirmation.") == 1
