"""The revocations of grants and services that a custodian has stored before its cluster's migration."""


def store_revocation(node, owner, right_id):
    with node.keystore.transaction():
        node.keystore.change(
            "INSERT OR IGNORE INTO revoked_grants VALUES (?, ?, ?)", owner, right_id, int(node.clock())
        )
