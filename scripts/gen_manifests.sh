#!/usr/bin/env bash
# Writes deploy/kubernetes/roles from the Helm chart and its examples.
set -euo pipefail
cd "$(dirname "$0")/.."
for role in coordinator custodian worker; do
    objects=$(PATH=.venv/bin:$PATH KUBECONFIG=/dev/null helm template "keyquorum-$role" deploy/helm/keyquorum \
        --kube-version 1.30.0 --values "deploy/helm/examples/$role.yaml" | grep -v -e '^# Source' -e '^$')
    printf '%s\n' "# Made by scripts/gen_manifests.sh. In your copy, set the image and the arguments of the container \"join\"." \
        "$objects" >"deploy/kubernetes/roles/$role.yaml"
done
