#!/usr/bin/env bash
# Installs the system packages that some tests need. If that is not allowed, these tests are skipped with a reason.
set -u
cd "$(dirname "$0")/.."
missing=()
# Arguments are more pairs of PROGRAM:PACKAGE.
for pair in "$@" bwrap:bubblewrap swtpm:swtpm swtpm_setup:swtpm-tools tpm2_quote:tpm2-tools softhsm2-util:softhsm2 \
    ip:iproute2 wireguard-go:wireguard-go mpirun.openmpi:openmpi-bin eatmydata:eatmydata age:age; do
    command -v "${pair%%:*}" >/dev/null 2>&1 || missing+=("${pair##*:}")
done
/usr/bin/python3 -c "import mpi4py, numpy" >/dev/null 2>&1 || missing+=(python3-mpi4py python3-numpy)
command -v chromium >/dev/null 2>&1 || missing+=(chromium)
# PostgreSQL is for tests with several coordinators that share one log. Its server programs are not on the path.
ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || command -v initdb >/dev/null 2>&1 || missing+=(postgresql)
command -v pgbouncer >/dev/null 2>&1 || [ -x /usr/sbin/pgbouncer ] || missing+=(pgbouncer)
# The C library liboqs is for nested sealing suites. Not every distribution has a package of it.
if command -v apt-cache >/dev/null 2>&1 && ! ldconfig -p 2>/dev/null | grep -q 'liboqs\.so'; then
    liboqs=$(apt-cache search --names-only '^liboqs[0-9]*$' 2>/dev/null | head -n 1 | cut -d ' ' -f 1)
    [ -n "$liboqs" ] && missing+=("$liboqs")
fi
# The TPM's Python library is built from source. Tests must not install a compiler for it.
pytss=""
if ! TSS2_LOG=all+NONE .venv/bin/python -c "import tpm2_pytss" >/dev/null 2>&1; then
    if command -v gcc >/dev/null 2>&1 && command -v pkg-config >/dev/null 2>&1; then
        pytss=wanted
        pkg-config --exists tss2-esys || missing+=(libtss2-dev)
    else
        echo "gcc or pkg-config is missing, so the tests of a worker with a real TPM will be skipped" >&2
    fi
fi
if [ ${#missing[@]} -ne 0 ]; then
    if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null 2>&1; then
        echo "these packages are not installed, so the tests that use them will be skipped: ${missing[*]}" >&2
    elif echo "installing packages that some tests need: ${missing[*]}" && ! { apt-get update -qq && DEBIAN_FRONTEND=noninteractive \
        apt-get install -y -qq --no-install-recommends "${missing[@]}"; } >/dev/null 2>&1; then
        echo "these packages could not be installed, so the tests that use them will be skipped: ${missing[*]}" >&2
    fi
fi
if [ -n "$pytss" ]; then
    echo "installing tpm2-pytss into .venv, for the tests of a worker with a real TPM"
    .venv/bin/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps \
        -r gpu_worker/tpm.lock >/dev/null 2>&1 ||
        echo "tpm2-pytss could not be built, so the tests of a worker with a real TPM will be skipped" >&2
fi
# Only promtool is taken from Debian's Prometheus: installing the package would start a server. Debian has no Helm.
tools=$(mktemp -d)
if ! PATH=.venv/bin:$PATH command -v promtool >/dev/null; then
    echo "installing promtool into .venv, for the tests of the alerts"
    (cd "$tools" && { apt-get download promtool || apt-get download prometheus; } && dpkg-deb -x ./*.deb .) >/dev/null 2>&1 &&
        cp "$tools/usr/bin/promtool" .venv/bin/ || echo "promtool is missing, so the alerts will not be evaluated" >&2
fi
if ! PATH=.venv/bin:$PATH command -v helm >/dev/null; then
    echo "installing helm into .venv with micromamba, for the tests of the chart"
    micromamba create -y -p "$tools/helm" -c conda-forge kubernetes-helm >/dev/null 2>&1 &&
        cp "$tools/helm/bin/helm" .venv/bin/ || echo "helm is missing, so the chart will not be rendered" >&2
fi
rm -rf "$tools"
exit 0
