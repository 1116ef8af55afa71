#!/usr/bin/env bash
# Writes the lock files, with hashes and without an index host: requirements.lock for this checkout, and for each role
# requirements.lock with its own packages and EXTRA.lock with what an extra adds. All pin the same versions.
set -euo pipefail
cd "$(dirname "$0")/.."
members=(core protos runtime custodian coordinator client gpu_worker deploy/local deploy/kubernetes)

lock() { # FILE ARGUMENT…
    "${UV:-.venv/bin/uv}" pip compile --quiet --universal --python-version 3.13 --generate-hashes --no-header --no-annotate \
        --no-emit-package keyquorum --no-emit-package keyquorum-core --no-emit-package keyquorum-protos \
        --no-emit-package keyquorum-runtime --no-emit-package keyquorum-custodian --no-emit-package keyquorum-coordinator \
        --no-emit-package keyquorum-gpu-worker -o "$@" >/dev/null
}

lock requirements.lock scripts/dev-requirements.in "${members[@]/%//pyproject.toml}" "$@"
for role in custodian coordinator client gpu_worker deploy/kubernetes; do
    lock "$role/requirements.lock" -c requirements.lock "$role/pyproject.toml"
done
for pair in custodian/pkcs11 coordinator/postgresql client/console client/gateway client/prepare client/witness gpu_worker/nvidia gpu_worker/tpm gpu_worker/cuda; do
    role=${pair%/*}
    mapfile -t present < <(sed -n 's/^\([a-z0-9.-]*\)==.*/--no-emit-package=\1/p' "$role/requirements.lock")
    lock "$pair.lock" -c requirements.lock --extra "${pair#*/}" "$role/pyproject.toml" "${present[@]}"
done
lock runtime/tracing.lock -c requirements.lock --extra tracing runtime/pyproject.toml # for any role, so it is complete
printf '%s\n' hatchling editables | lock scripts/build.lock -c requirements.lock -

.venv/bin/python scripts/lowest_versions.py | lock scripts/lowest.lock -
