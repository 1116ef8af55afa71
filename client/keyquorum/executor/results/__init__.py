"""Rebuilds a call's return value from the data that the job has sent, without running code that the job has chosen.

- ``failures``: says why a job has died, and which option to raise
- ``printed``: shows what calls print
- ``tree``: reads a pickle into inert nodes, and then replaces each node with its value
- ``limits``: bounds the memory that ``tree`` uses for a value
- ``classes``: instances of classes that the caller already has: dataclasses, named tuples, enums and exceptions
- ``libraries``: values of the standard library, NumPy, PyTorch and SciPy
- ``tables``: values of pandas, PyArrow and Polars
"""
