"""Where the modules and names of release 0.2 are now (:mod:`keyquorum_core.legacy.old_names`)."""

from typing import Final

MODULES: Final = {
    "keyquorum_protos.wire": "keyquorum_runtime",
    "keyquorum_protos.wire.ahead": "keyquorum_runtime.rpc.read_ahead",
    "keyquorum_protos.wire.atomic": "keyquorum_runtime.disk.atomic",
    "keyquorum_protos.wire.caller_tls": "keyquorum_runtime.tls.caller_tls",
    "keyquorum_protos.wire.certificates": "keyquorum_runtime.tls.certificates",
    "keyquorum_protos.wire.channels": "keyquorum_runtime.tls.channels",
    "keyquorum_protos.wire.data_sets": "keyquorum_runtime.disk.data_sets",
    "keyquorum_protos.wire.errors": "keyquorum_runtime.rpc.errors",
    "keyquorum_protos.wire.expiry": "keyquorum_runtime.tls.expiry",
    "keyquorum_protos.wire.file_stamps": "keyquorum_runtime.disk.file_stamps",
    "keyquorum_protos.wire.files": "keyquorum_runtime.disk.files",
    "keyquorum_protos.wire.guard": "keyquorum_runtime.rpc.guard",
    "keyquorum_protos.wire.http_listener": "keyquorum_runtime.listeners.http_listener",
    "keyquorum_protos.wire.lifetime": "keyquorum_runtime.system.lifetime",
    "keyquorum_protos.wire.logs": "keyquorum_runtime.system.logs",
    "keyquorum_protos.wire.paging": "keyquorum_runtime.rpc.paging",
    "keyquorum_protos.wire.ports": "keyquorum_runtime.listeners.ports",
    "keyquorum_protos.wire.process": "keyquorum_runtime.system.process",
    "keyquorum_protos.wire.refusals": "keyquorum_runtime.terminal.refusals",
    "keyquorum_protos.wire.retry": "keyquorum_runtime.rpc.retry",
    "keyquorum_protos.wire.roster_expiry": "keyquorum_runtime.tls.roster_expiry",
    "keyquorum_protos.wire.tls": "keyquorum_runtime.tls.connections",
    "keyquorum_protos.wire.tls_files": "keyquorum_runtime.tls.tls_files",
    "keyquorum_protos.wire.witness_http": "keyquorum_runtime.listeners.witness_http",
}
NAMES: Final[dict[str, dict[str, str]]] = {
    "keyquorum_runtime.blocks.layout": {
        "Layout": "keyquorum_runtime.blocks.layout:BlockLayout",
    },
    "keyquorum_runtime.blocks.transfer": {
        "Transfer": "keyquorum_runtime.blocks.transfer:BlockTransfer",
    },
    "keyquorum_runtime.disk.files": {
        "parse_toml": "keyquorum_core.encoding.text_files:parse_toml",
    },
    "keyquorum_runtime.joining.dialogue": {
        "show_words": "keyquorum_runtime.joining.dialogue:show_phrase",
    },
    "keyquorum_runtime.joining.memory": {
        "Memory": "keyquorum_runtime.joining.memory:JoiningStore",
    },
    "keyquorum_runtime.rpc.guard": {
        "Guard": "keyquorum_runtime.rpc.guard:RpcGuard",
        "Peer": "keyquorum_runtime.rpc.guard:AuthenticatedPeer",
    },
    "keyquorum_runtime.timestamps": {
        "LAST_SECOND": "keyquorum_core.times:LAST_SECOND",
        "iso": "keyquorum_core.times:iso",
        "moment": "keyquorum_core.times:moment",
        "span": "keyquorum_core.times:span",
        "utc": "keyquorum_core.times:utc",
    },
    "keyquorum_runtime.tls.certificates": {
        "DAY": "keyquorum_runtime.tls.pairs:DAY",
        "TlsIdentity": "keyquorum_runtime.tls.pairs:TlsIdentity",
        "TlsSource": "keyquorum_runtime.tls.pairs:TlsSource",
        "check_pair": "keyquorum_runtime.tls.pairs:check_pair",
        "dates_of": "keyquorum_runtime.tls.pairs:dates_of",
        "dns_name": "keyquorum_runtime.tls.pairs:dns_name",
        "spiffe_id": "keyquorum_runtime.tls.pairs:spiffe_id",
    },
    "keyquorum_runtime.tls.connections": {
        "CertificateAuthority": "keyquorum_runtime.tls.certificates:CertificateAuthority",
        "self_signed": "keyquorum_runtime.tls.certificates:self_signed",
    },
}
