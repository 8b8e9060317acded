"""`NameTable`: numbers the distinct series keys, or other names, of many batches."""

from __future__ import annotations

import pyarrow as pa
import pyarrow.compute as pc

from etcdmeta.node.data.batches import cut_by_size, mark_places, spread_over_rows

_MAX_JOINED_BYTES = 2_000_000
_SORTED_BYTES = 4_000_000
"""Of one chunk. Each takes a pass over the numbers of all names."""
_TEXT = pa.string()


class NameTable:
    """Has each name once, and only grows. A name's number is its place. Only one thread at a time may add to it."""

    def __init__(self, kind: pa.DataType = _TEXT) -> None:
        self.names = pa.chunked_array([], kind)
        self.nbytes = 0

    def __len__(self) -> int:
        return len(self.names)

    def add(self, names: pa.Array) -> pa.Int32Array:
        """Returns the number of each name. They must be distinct. Each call reads the whole table, so pass many."""
        if not names:
            return pa.array([], pa.int32())
        # In this direction, Arrow builds its hash table from the given names, and makes no copy of all known ones.
        places = pc.index_in(self.names, value_set=names).combine_chunks()
        numbers = pc.inverse_permutation(places, max_index=len(names) - 1)
        if not numbers.null_count:
            return numbers
        is_new = numbers.is_null()
        new_numbers = pa.arange(len(self), len(self) + numbers.null_count).cast(pa.int32())
        self.names = append_chunk(self.names, names.filter(is_new))
        self.nbytes = self.names.nbytes
        return pc.replace_with_mask(numbers, is_new, new_numbers)

    def number(self, *columns: pa.DictionaryArray) -> pa.Int32Array:
        """Adds the names in the dictionaries. Returns the number of each row's name, for one column after another."""
        distinct = pa.concat_arrays([column.dictionary for column in columns]).dictionary_encode()
        of_entries = self.add(distinct.dictionary).take(distinct.indices)
        return pa.concat_arrays(spread_over_rows(of_entries, columns))

    def spell(self, numbers: pa.Array) -> pa.DictionaryArray:
        """The name for each number. The dictionary has no others."""
        names = self.names
        # For `take`, Arrow would first join all chunks.
        is_used = mark_places(numbers, len(names))
        indices = pc.index_in(numbers, value_set=pc.indices_nonzero(is_used).cast(numbers.type))
        return pa.DictionaryArray.from_arrays(indices, names.filter(is_used).combine_chunks(), safe=False)

    def sort(self) -> pa.ChunkedArray:
        """Returns a sorted copy of the names. Arrow's own sort would first join all chunks, which is a further copy."""
        order = pc.sort_indices(self.names)
        if self.names.num_chunks <= 1:
            return self.names.take(order)
        parts = cut_by_size(pc.binary_length(self.names).take(order), _SORTED_BYTES)
        return pa.chunked_array([self.spell(order[part]).dictionary_decode() for part in parts], self.names.type)


def append_chunk(column: pa.ChunkedArray, chunk: pa.Array) -> pa.ChunkedArray:
    """Joins small chunks. To copy large ones would briefly double their memory, and leave holes in the heap."""
    chunks = column.chunks
    if chunks and chunks[-1].nbytes + chunk.nbytes <= _MAX_JOINED_BYTES:
        chunk = pa.concat_arrays([chunks.pop(), chunk])
    return pa.chunked_array([*chunks, chunk])
