"""Reads tables as streams of Arrow record batches. A file with two possible meanings is refused, never guessed.

- ``sources``: finds the files, and joins them into one table
- ``columnar``: Parquet and Arrow IPC
- ``delimited``: CSV
- ``workbook``: Excel
- ``json_lines``: JSON Lines
- ``grid``: headers, blank rows and totals of formats whose cells are text
- ``values``: numbers, dates and truth values from text; the normal form
- ``table``: the types that all readers share
- ``unpacking``: limits for compressed files

No reader gives PyArrow a Python file or Python's bytes. PyArrow's threads outlive an error, and they abort the process
if they use or free a Python object while Python ends.
"""
