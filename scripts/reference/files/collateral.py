"""The members of collateral.toml."""

from scripts.reference.declaration import INTEGER, TEXT, TEXTS, File, Members, either

FILE = File(
    "collateral.toml",
    page="configuration.md",
    tables={
        "members": [
            Members(
                ["amd", "intel", "intel_root_crl", "nvidia_rim", "nvidia_ocsp"],
                TEXT,
                "the URL of a mirror",
                default="the vendor's service",
            ),
            Members(
                ["intel_tcb"],
                either(TEXT, INTEGER),
                'which of Intel\'s TCB data to fetch: `"early"`, `"standard"`, or an evaluation data number',
                default="`standard`",
            ),
            Members(["development_roots"], TEXTS, "the SHA-256 of further roots, for tests"),
        ],
    },
)
