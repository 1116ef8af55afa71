#!/usr/bin/env bash
# Puts everything that tests/platform needs into build/platform, because the tests themselves have no network.
# A step that fails is reported, and the tests that need its result are skipped.
set -u
cd "$(dirname "$0")/.."
out=build/platform
mkdir -p $out
scripts/system_packages.sh containerd:containerd runc:runc iptables:iptables mmdebstrap:mmdebstrap buildah:buildah \
    /usr/lib/cni/bridge:containernetworking-plugins
scripts/interop_programs.sh etcd kubelet helm coredns
rm -f $out/keyquorum-*.tar
.venv/bin/python -m deploy.images --role coordinator --role custodian --role worker --out $out "$@" ||
    echo "the images could not be built" >&2
[ -e $out/systemd.tar ] || { mmdebstrap --quiet --variant=essential --dpkgopt=force-unsafe-io \
    --include=systemd,systemd-sysv,dbus,python3,python3-venv,libstdc++6,netbase,softhsm2 trixie $out/partial.tar &&
    mv $out/partial.tar $out/systemd.tar; } || echo "the root file system with systemd could not be built" >&2
.venv/bin/python -m pip download --quiet --only-binary :all: --python-version 3.13 -d $out/wheels \
    -r examples/pennylane_vqe/requirements.txt ||
    echo "the example's packages could not be downloaded" >&2
exit 0
