"""Runs a pipeline on a table. Writes a table, a signed statement about it and, on request, a sealed mapping.

The table is read in batches, so that memory does not grow with it. A second thread computes the input's digest, and the
run fails if the input changes meanwhile. For aggregates, the exact values come first. Then the privacy budget is spent,
and only then is noise drawn.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from io import BufferedRandom
from pathlib import Path
from threading import Event
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from keyquorum.addons.prepare.budget import Budget, PrivacyLedger, Spending
from keyquorum.addons.prepare.extra import require
from keyquorum.addons.prepare.mapping_writer import MappingWriter
from keyquorum.addons.prepare.pipeline import Column, Drop, Generalise, Keep, Mask, Pipeline, Tokenize
from keyquorum.addons.prepare.reading.sources import Input
from keyquorum.addons.prepare.reading.table import ColumnRequest
from keyquorum.addons.prepare.reading.values import normalised
from keyquorum.addons.prepare.result import PreparedData, combined_digest
from keyquorum.addons.prepare.transforms import Tokenizer, check_type, generaliser, mask, plain, projector
from keyquorum.addons.prepare.writing import format_of, refuse_formulas, writing
from keyquorum.cluster.files.outputs import outputs
from keyquorum.cluster.progress import Progress, ProgressCallback, Stage, silent
from keyquorum.data.formats.mapping_header import MappingHeader
from keyquorum.data.sealed.statements import statement_path
from keyquorum_core.crypto.keywrap import LoadedKeys
from keyquorum_core.errors import Reason, RefusedError, StateError
from keyquorum_core.job.provenance import ProvenanceStatement

if TYPE_CHECKING:
    from keyquorum.addons.prepare.aggregates import Statistic


@dataclass(frozen=True, repr=False)
class PrepareKeys:
    """The purpose keys of a run, 32 bytes each. They are derived from one key with purpose ``tokenize``.

    ``header`` says from which cluster key.
    """

    tokenize: bytes
    mapping: bytes
    projection: bytes
    header: MappingHeader


def columns_out(pipeline: Pipeline) -> tuple[str, ...]:
    """Returns the names of the output's columns, in order."""
    if pipeline.aggregates:
        from keyquorum.addons.prepare.aggregates import RESULT_SCHEMA

        return tuple(RESULT_SCHEMA.names)
    kept = [name for name, what in pipeline.columns.items() if not isinstance(what, Drop)]
    return (*kept, *(name for each in pipeline.projections for name in each.names()))


def open_input(pipeline: Pipeline, sources: Sequence[Path]) -> Input:
    """Checks that the pipeline fits the columns and types of all files. Raises what :func:`run` would raise."""
    given = Input(sources, ColumnRequest(pipeline.declared(), pipeline.read(), pipeline.types, pipeline.input))
    for name, what in pipeline.columns.items():
        if not isinstance(what, Drop):
            check_type(name, what, given.schema.field(name).type)
    for projection in pipeline.projections:
        for name in projection.columns:
            check_type(name, Generalise(bins=(0.0,)), given.schema.field(name).type)
    for each in _statistics(pipeline):
        each.check(given.schema)
    return given


def _statistics(pipeline: Pipeline) -> list[Statistic]:
    if not pipeline.aggregates:
        return []
    require("opendp")
    from keyquorum.addons.prepare.aggregates import Statistic

    return [Statistic(each) for each in pipeline.aggregates]


def run(
    pipeline: Pipeline,
    source: Path | Sequence[Path],
    output: Path,
    *,
    owner: LoadedKeys,
    now: int,
    tool: str,
    keys: PrepareKeys | None = None,
    ledger: PrivacyLedger | None = None,
    mapping: Path | None = None,
    progress: ProgressCallback = silent,
) -> PreparedData:
    """Runs the pipeline on ``source``. Writes ``output``, and a statement about it that ``owner`` signs.

    Also writes a sealed ``mapping`` if a path for it is given. Raises :class:`MalformedError` or :class:`RefusedError`
    if the pipeline does not fit the data, ``QUOTA`` if the budget is too small, and ``EXISTS`` if the output exists.
    After an error, no file is written. But a budget stays spent once noise was drawn, even if the run fails afterwards.
    """
    if (pipeline.needs_key and keys is None) or (pipeline.aggregates and ledger is None):
        raise StateError(
            Reason.STATE,
            "this pipeline needs keys or a privacy ledger",
            expected="keys for tokens and projections, a privacy ledger for aggregates",
            actual="none",
        )
    if mapping is not None and not pipeline.tokenizes:
        raise RefusedError(
            Reason.MALFORMED,
            "a mapping is only possible for a pipeline that makes tokens",
            expected="a column to tokenize",
            actual="none",
        )
    kind = format_of(output)
    with ExitStack() as stack:
        given = open_input(pipeline, [source] if isinstance(source, Path) else source)
        made = stack.enter_context(outputs())
        sealed = made.create(mapping) if mapping is not None else None
        statement_file = made.create(statement_path(output))
        out = made.create(output)
        refused = Event()
        digests = stack.enter_context(ThreadPoolExecutor(1)).submit(given.digests, refused)
        stack.callback(refused.set)
        spent: Budget | None = None
        if pipeline.aggregates:
            rows_in, rows_out, spent = _aggregate(
                pipeline, given, out, kind, lambda: given.confirm(digests.result()), ledger, now, progress
            )
        else:
            rows_in = rows_out = _rows(pipeline, given, out, kind, keys, sealed, progress)
        out.flush()
        out.seek(0)
        statement = ProvenanceStatement(
            pipeline_sha256=pipeline.sha256,
            inputs=given.confirm(digests.result()),
            output_sha256=hashlib.file_digest(out, "sha256").hexdigest(),
            columns_in=tuple(pipeline.declared()),
            columns_out=columns_out(pipeline),
            rows_in=rows_in,
            rows_out=rows_out,
            epsilon_micro=pipeline.epsilon_micro,
            tool=_with_salt(tool, pipeline.input.normal_form),
            issued_at=now,
        )
        statement_file.write(statement.sign(owner.identity))
        made.publish()
    return PreparedData(statement, output, statement_path(output), spent)


def _with_salt(tool: str, normal_form: str) -> str:
    """The statement's member ``tool``, of at most 64 characters. Earlier releases would refuse a new member."""
    # The coordinator could test guesses of the raw table against the statement's digest in the manifest.
    end = f" {secrets.token_urlsafe(16)} normal-form/{normal_form}"
    return tool[: 64 - len(end)] + end


def _batches(pipeline: Pipeline, given: Input, progress: ProgressCallback, row_bytes: int = 0) -> Iterator[Any]:
    """Reads the input and reports progress. Text that a transform or an aggregate uses is in the normal form."""
    texts = [
        (place, name)
        for place, name in enumerate(given.schema.names)
        if pipeline.input.normalises
        and not isinstance(pipeline.columns.get(name), Keep)
        and plain(pa.array([], given.schema.field(place).type)).type == pa.string()
    ]
    done = 0
    with closing(given.batches(row_bytes)) as batches:
        for found in batches:
            batch = found
            for place, name in texts:
                batch = batch.set_column(place, name, normalised(plain(batch.column(place))))
            yield batch
            done += batch.num_rows
            progress(Progress(Stage.PREPARE, done, given.rows))


def _transform(name: str, what: Column, keys: PrepareKeys | None, writer: MappingWriter | None) -> Callable[[Any], Any]:
    if isinstance(what, Tokenize) and keys is not None:
        return Tokenizer(keys.tokenize, what.domain, writer.add if writer is not None else None)
    if isinstance(what, Mask):
        return lambda array: mask(what, array)
    if isinstance(what, Generalise):
        return generaliser(what, name)
    return lambda array: array


def _rows(
    pipeline: Pipeline,
    given: Input,
    out: BufferedRandom,
    kind: str,
    keys: PrepareKeys | None,
    sealed: BufferedRandom | None,
    progress: ProgressCallback,
) -> int:
    writer = MappingWriter(sealed, keys.header, keys.mapping) if sealed is not None and keys is not None else None
    steps = [
        (name, _transform(name, what, keys, writer))
        for name, what in pipeline.columns.items()
        if not isinstance(what, Drop)
    ]
    projections = [projector(each, keys.projection) for each in pipeline.projections if keys is not None]
    names = columns_out(pipeline)
    rows = 0

    def transformed(batch: Any) -> Any:
        arrays = [step(batch.column(name)) for name, step in steps]
        for each in projections:
            arrays += each(batch)
        return pa.record_batch(arrays, names=list(names))

    try:
        # An empty batch gives the schema of the output, also for a table without rows.
        schema = transformed(given.empty()).schema
        with writing(out, kind, schema, allow_formulas=pipeline.allow_formulas) as sink:
            for batch in _batches(pipeline, given, progress, 8 * len(names)):
                sink.write_batch(transformed(batch))
                rows += batch.num_rows
        if writer is not None:
            writer.close()
    finally:
        if writer is not None:
            writer.abort()
    return rows


def _aggregate(
    pipeline: Pipeline,
    given: Input,
    out: BufferedRandom,
    kind: str,
    confirmed: Callable[[], Sequence[str]],
    ledger: PrivacyLedger | None,
    now: int,
    progress: ProgressCallback,
) -> tuple[int, int, Budget]:
    statistics = _statistics(pipeline)
    from keyquorum.addons.prepare.aggregates import RESULT_SCHEMA, release

    if kind == "csv" and not pipeline.allow_formulas:  # before the budget is spent
        for what in pipeline.aggregates:
            refuse_formulas(pa.array([what.name, what.column, *what.groups]), f"aggregate {what.name!a}")
    rows = 0
    for batch in _batches(pipeline, given, progress):
        for each in statistics:
            each.add(batch)
        rows += batch.num_rows
    digest = combined_digest(confirmed())
    if ledger is None:
        raise StateError(Reason.STATE, "aggregates need a privacy budget", expected="a privacy ledger")
    spent = ledger.spend(pipeline.dataset, Spending(pipeline.epsilon_micro, pipeline.sha256, digest, now))
    released = release(statistics)
    with writing(out, kind, RESULT_SCHEMA, allow_formulas=pipeline.allow_formulas) as sink:
        sink.write_batch(pa.RecordBatch.from_pylist(list(released.rows), schema=RESULT_SCHEMA))
    return rows, len(released.rows), spent
