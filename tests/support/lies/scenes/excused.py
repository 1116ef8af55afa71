"""The methods and commands without a scene."""

NO_SCENE = {
    "It only shows what the coordinator says.": (
        "ceremonies, data_sets, drills, grant_reviews, grants, job, jobs, key_dependents, services, wait, watch,"
        " workers, data list, drill list, grant list, job list, job status, key ceremonies, service list, worker show"
    ),
    "It changes only what the coordinator stores or does. Custodians have no state for it.": (
        "cancel, delete, drill_cancel, grant_refuse, grant_request, grant_show, grant_withdraw,"
        " service_scale, submit_packed, collateral deliver, collateral refresh, drill cancel, grant request,"
        " grant withdraw, job cancel, job delete, service scale"
    ),
    "It needs a custodian that has lost its seeds (test_hostile_ceremony_coordinator.py).": "key_repair, key repair",
    "The coordinator itself signs a drill's report.": "drill_report, drill_run, drill run, drill show",
    "It returns only documents that name their subject, and verifies their signatures or leaves that to the reader.": (
        "certificate_offers, fetch_packed, grant_review, order_destruction, telemetry, job fetch, job telemetry"
    ),
    "It uses the same calls as a scene.": (
        "age_file_key, approvals, approval list, data_ids, confirm, team profile, drill_documents, grant_digest,"
        " cluster calendar, console, data confirm, drill prepare, grant digest, prepare detokenize, prepare run,"
        " order_transfer"
    ),
    "It only calls the methods of a cipher.": "gateway serve",
    "It reads the ledger over HTTP (test_lying_log.py).": (
        "grant_uses, audit exposure, audit report, audit watch, grant uses, ledger checkpoint, ledger export,"
        " ledger prove, ledger verify"
    ),
    "It uses the board, which has a listener of its own (test_lying_board.py).": (
        "cluster apply, cluster plan, join, rekey, renew, sign"
    ),
    "It works on local files.": (
        "age identity,"
        " close, data show, job pack, job unpack, prepare budget, roster change, roster follow, roster show, seal,"
        " unlock"
    ),
}
"""The methods and commands without a scene, by reason."""
