"""Forms are decoded as the standard library does it, wherever their chunks end."""

from unittest.mock import patch
from urllib.parse import parse_qsl

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from etcdmeta.agent.http import forms
from tests.sizes import examples

PIECES = st.sampled_from(["a", "4", "1", "%", "%41", "%25", "%C3%A9", "%C3", "é", "+", " ", "=", "&", "\n"])


@settings(max_examples=examples(1000))
@given(st.lists(PIECES, max_size=20).map("".join), st.integers(3, 8))
@example("q=aa%41a%41%41%%41", 3)
def test_fields_are_those_of_the_standard_library(text, chunk_bytes):
    with patch.object(forms, "CHUNK_BYTES", chunk_bytes):
        try:
            expected = parse_qsl(text.rstrip(), keep_blank_values=True, errors="strict")
        except UnicodeDecodeError:
            with pytest.raises(UnicodeDecodeError):
                forms.decode_fields(text.encode(), "utf-8")
        else:
            assert forms.decode_fields(text.encode(), "utf-8") == expected
