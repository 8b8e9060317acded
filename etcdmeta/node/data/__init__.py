"""The forms of data: rows, batches, pages, selections, tombstones and digests. Nothing here does I/O.

Begin with `rows` and `batches`. All other packages of the node work on those.
"""
