"""Rebuilds a call's return value from the data that the job has sent, without running code that the job has chosen.

- ``failures``: says why a job has died, and which option to raise
- ``printed``: shows what calls print
- ``reader``: interprets the few opcodes of pickle that data needs
- ``plain``: the fast path for large values of built-in types
- ``limits``: bounds what a value costs, and refuses what is more than data
- ``classes``: instances of classes that the caller already has: dataclasses, named tuples, enums and exceptions
- ``standard``: values of the standard library, and time zones
- ``arrays``: values of NumPy, SciPy and PyTorch
- ``tables``: values of pandas, PyArrow and Polars
- ``arrow_stream``: checks a stream of Arrow before a library sees it
"""
