#!/usr/bin/env bash
# Installs the real programs that tests/interop runs. It needs no root, starts no server, and never fails:
# it names what is missing, and the tests that need it are skipped.
#
#     scripts/interop_programs.sh              all programs
#     scripts/interop_programs.sh etcd helm    only the lines that provide these programs
#
# Each line gets a folder in $KEYQUORUM_PROGRAMS, and its programs get links in $KEYQUORUM_PROGRAMS/bin.
set -u
cache=${KEYQUORUM_PROGRAMS:-${XDG_CACHE_HOME:-$HOME/.cache}/keyquorum/programs}
wanted=" $* "

programs() {
    #       source  packages                                               programs                                        tests
    provide conda   "etcd=3.4.16"                                          "etcd"                                          "Kubernetes"
    provide conda   "kubernetes-server=1.34.3 kubernetes-client=1.34.3"    "kube-apiserver kube-controller-manager kube-scheduler kubelet kube-proxy kubectl" "Kubernetes"
    provide conda   "kubernetes-helm=4.2.0"                                "helm"                                          "the chart"
    provide conda   "coredns=1.8.4"                                        "coredns"                                       "a real node"
    provide conda   "vault=2.0.1"                                          "vault"                                         "the gateway"
    provide conda   "go-sops=3.13.1"                                       "sops"                                          "SOPS"
    provide conda   "opentofu=1.11.5"                                      "tofu"                                          "OpenTofu"
    provide conda   "age=1.3.1"                                            "age age-keygen"                                "age"
    provide debian  "prometheus"                                           "prometheus promtool"                           "monitoring"
    provide conda   "minio-server"                                         "minio"                                         "S3 stores"
    provide conda   "minio-client"                                         "mc"                                            "the store's benchmark"
    provide npm     "azurite@3.35.0"                                       "azurite-blob"                                  "Azure stores"
    provide pypi    "prefect==3.10.0"                                      "prefect"                                       "orchestrators"
    provide pypi    "dagster==1.13.35"                                     "dagster"                                       "orchestrators"
    provide pypi    "apache-airflow==3.4.1"                                "airflow"                                       "orchestrators"
    provide pypi    "tensorizer==2.12.1 torch numpy"                       "torchrun"                                      "the weights' benchmark"
    provide pypi    "distributed==2027.1.0 numpy pandas"                  "dask"                                          "the executor's benchmark"
}

from_conda() { micromamba create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge "$@"; }

from_npm() { npm install --prefix "$folder" --no-audit --no-fund --no-update-notifier --ignore-scripts "$@"; }

# The tests import keyquorum from .venv into this environment, so both need the same Python.
from_pypi() {
    local python
    python=$(dirname "$0")/../.venv/bin/python
    [ -x "$python" ] || python=python3
    "$python" -m venv "$folder" && "$folder/bin/python" -m pip install --disable-pip-version-check --no-compile "$@"
}

# The packages are only unpacked, because installing them would start their servers. Dependencies are not fetched.
from_debian() (
    cd "$folder" || exit
    apt-get download "$@" || { [ "$(id -u)" = 0 ] && apt-get update -qq && apt-get download "$@"; } || exit
    for package in ./*.deb; do dpkg-deb --extract "$package" . && rm "$package" || exit; done
)

provide() {
    local source=$1 packages=$2 names=$3 tests=$4 name place asked=""
    for name in $names; do [[ $wanted == "  " || $wanted == *" $name "* ]] && asked=yes; done
    [ -n "$asked" ] || return 0
    local folder=$cache/$source-${packages//[^A-Za-z0-9.]/-}
    (
        flock 9 # another run may be installing the same line
        if [ ! -e "$folder/.complete" ]; then
            echo "installing $packages ($source)"
            rm -rf "$folder"
            [ "$source" = conda ] || mkdir "$folder"
            # shellcheck disable=SC2086
            "from_$source" $packages >"$folder.log" 2>&1 && touch "$folder/.complete"
        fi
        for name in $names; do
            rm -f "$cache/bin/$name.new"
            for place in bin usr/bin usr/sbin node_modules/.bin; do
                [ -e "$folder/.complete" ] && [ -x "$folder/$place/$name" ] && ln -sf "$folder/$place/$name" "$cache/bin/$name.new"
            done
            mv "$cache/bin/$name.new" "$cache/bin/$name" 2>/dev/null ||
                echo "$name could not be installed (see $folder.log), so the tests of $tests may be skipped" >&2
        done
    ) 9>"$folder.lock"
}

# The libraries of verifier/, exactly as its lock file names them. They stay outside the repository.
verifier_libraries() {
    [[ $wanted == "  " || $wanted == *" verifier "* ]] || return 0
    local source folder=$cache/verifier
    source=$(dirname "$0")/../verifier
    (
        flock 9
        cmp -s "$source/package-lock.json" "$folder/.complete" && exit
        echo "installing the verifier's libraries (npm)"
        rm -rf "$folder"
        mkdir "$folder" && cp "$source"/{package.json,package-lock.json,.npmrc} "$folder" &&
            (cd "$folder" && npm ci && cp package-lock.json .complete) >"$folder.log" 2>&1 ||
            echo "the verifier's libraries could not be installed (see $folder.log), so its tests will be skipped" >&2
    ) 9>"$folder.lock"
}

mkdir -p "$cache/bin"
programs
verifier_libraries
exit 0
