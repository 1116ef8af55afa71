"""Stands in for the caller's script in a process that a call starts with ``spawn`` or ``forkserver``.

Such a process looks its task up in ``__main__``. If that fails, a ``multiprocessing.Pool`` waits forever, so every name
here is a function that explains the problem. keyquorum need not be installed there.
"""


def __getattr__(name: str) -> object:
    if name.startswith("__"):
        raise AttributeError(name)

    def refuse(*arguments: object, **keywords: object) -> None:
        raise RuntimeError(
            f"a newly spawned process cannot import `{name}` from the caller's script. Start the pool with"
            ' multiprocessing.get_context("fork"), or move the function into one of your `modules`'
        )

    return refuse
