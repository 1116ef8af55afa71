"""The examples in the help of everyday commands. tests/e2e/manual/test_everyday_examples.py runs each of them."""

from __future__ import annotations

from typing import Final

_RESEARCH: Final = "--classification research"

EXAMPLES: Final[dict[str, dict[str, str]]] = {
    "key create": {
        "Create a key": "key create demo",
        "Create a key that rotates itself every 90 days": "key create payments --rotate-after 90d",
    },
    "key list": {"List the keys": "key list"},
    "key show": {"Show a key's epochs, and what still depends on them": "key show demo"},
    "status": {
        "See whether the cluster works, and which custodians are offline": "status",
        "Check each key, data set, grant and service": "status --all",
    },
    "worker list": {"See where jobs can run": "worker list"},
    "job submit": {
        "Run the folder my-job, wait, and write its output to the folder result": (
            "job submit my-job --key demo --region eu --out result"
        ),
        "Submit a named job, and print its id at once": (
            "job submit my-job --key demo --region eu --name nightly --expires 12h"
        ),
    },
    "job list": {"List your jobs": "job list", "Find jobs by name": "job list --search nightly"},
    "job show": {"Show a job. The first characters of its id are enough": "job show k3vq"},
    "job result": {"Wait up to five minutes, and save the output": "job result k3vq --out result --timeout 5m"},
    "job logs": {"Print the log while the job runs": "job logs k3vq --follow"},
    "job cancel": {"Stop a job": 'job cancel m7xa --reason "wrong input"'},
    "job delete": {"Delete a finished job": "job delete k3vq"},
    "secret encrypt": {"Encrypt a password": f"secret encrypt password.txt password.kq --key demo {_RESEARCH}"},
    "secret decrypt": {"Print the password": f"secret decrypt password.kq --key demo {_RESEARCH}"},
    "data encrypt": {
        "Encrypt a file as a data set": f"data encrypt prices.csv prices.kqs --name prices --key demo {_RESEARCH}"
    },
    "data decrypt": {"Decrypt a data set": "data decrypt prices.kqs plain.csv"},
    "data show": {"Show a data set's owner, key and epoch": "data show prices.kqs"},
    "data push": {
        "Encrypt and store a folder, for jobs": "data push model --name model --key demo --classification research",
        "Store its next version": "data push model --name model --new-version",
        "Store a sealed file": "data push prices.kqs",
    },
    "data list": {"List your stored data sets": "data list"},
    "data pull": {"Download a stored data set, which stays encrypted": "data pull prices copy.kqs"},
    "key rotate": {"Give a key a new epoch. Existing data can still be decrypted": "key rotate demo"},
    "secret rewrap": {
        "Move a ciphertext to the newest epoch": f"secret rewrap password.kq rewrapped.kq --key demo {_RESEARCH}"
    },
    "secret oldest": {"Refuse secrets from before epoch 2": "secret oldest 2 --key demo --all-names"},
    "secret release": {"Allow the erasure of the earlier epochs": "secret release --key demo --all-names --yes"},
    "data migrate": {"Move all your data to the newest epochs after a rotation": "data migrate"},
    "drill list": {"List the kinds of drill and their latest runs": "drill list"},
    "ledger verify": {"Verify the transparency log against the custodians' cosignatures": "ledger verify"},
    "audit report": {"Write a report on the last 30 days": "audit report --from 30d --out report"},
}
"""For each command: what an example does, and its arguments. Later examples use what earlier ones have made."""
