"""`NameTable`: numbers the distinct series keys, or other names, of many batches."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

_MAX_PARTS = 32


class NameTable:
    """Has each name once, and only grows. A name's number is its place. Only one thread at a time may use it."""

    def __init__(self) -> None:
        self.nbytes = 0
        self._count = 0
        self._parts: list[pa.StringArray] = [pa.array([], pa.string())]

    def __len__(self) -> int:
        return self._count

    @property
    def names(self) -> pa.StringArray:
        self._join_parts()
        return self._parts[0]

    def add(self, names: pa.StringArray) -> pa.Int32Array:
        """Returns the number of each name. They must be distinct. Each call reads the whole table, so pass many."""
        if not names:
            return pa.array([], pa.int32())
        # In this direction, Arrow builds its hash table from the given names, and makes no copy of all known ones.
        places = pc.index_in(pa.chunked_array(self._parts), value_set=names).combine_chunks()
        numbers = pc.inverse_permutation(places, max_index=len(names) - 1)
        if not numbers.null_count:
            return numbers
        is_new = numbers.is_null()
        new_numbers = pa.arange(self._count, self._count + numbers.null_count).cast(pa.int32())
        self._append(names.filter(is_new))
        return pc.replace_with_mask(numbers, is_new, new_numbers)

    def number(self, column: pa.DictionaryArray) -> pa.Int32Array:
        """Adds the names in a column's dictionary. Returns the number of each row's name."""
        distinct = column.dictionary.dictionary_encode()
        return self.add(distinct.dictionary).take(distinct.indices).take(column.indices)

    def _append(self, names: pa.StringArray) -> None:
        self._parts.append(names)
        self._count += len(names)
        self.nbytes += names.nbytes
        if len(self._parts) > _MAX_PARTS:
            self._join_parts()

    def _join_parts(self) -> None:
        if len(self._parts) > 1:
            self._parts = [pa.concat_arrays(self._parts)]
