"""The members of worker.toml."""

from scripts.reference.declaration import INTEGER, LIST, PATH, TABLES, TEXT, TEXTS, File, Members, between, either

FILE = File(
    "worker.toml",
    page="configuration.md",
    tables={
        "members": [
            Members(["name", "cluster"], TEXT, "as in its certificate", required=True),
            Members(
                ["coordinator", "coordinator_name"], TEXT, "the coordinator's host:port, and its name", required=True
            ),
            Members(["roster", "operators"], PATH, "as for a [custodian](#custodiantoml)", required=True),
            Members(["tls_certificate", "tls_key"], PATH, "the worker's identity at the coordinator", required=True),
            Members(
                ["region"],
                TEXT,
                "the worker's region, for the [queue](../guides/owner/queue.md)",
                default="learned from the custodians",
            ),
            Members(
                ["scratch"],
                PATH,
                "the folder for jobs' plaintext. It must be in memory or encrypted",
                default="shared memory",
            ),
            Members(
                ["cache"],
                PATH,
                "a folder for the ciphertext of data sets, for this worker alone; it need not be trusted",
                default="`cache`",
            ),
            Members(["cache_mib"], INTEGER, "the limit of that folder; 1 GiB of the disk stays free", default=10240),
            Members(
                ["other_coordinators"],
                TEXTS,
                "`NAME=HOST:PORT` of coordinators with another address. [Executors and users of "
                "services](../guides/coordinator/coordinator.md#several-coordinators) then reach this machine "
                "there too",
            ),
            Members(
                ["egress_networks"],
                TEXTS,
                "private addresses that jobs' destinations may have, such as `10.1.0.0/16`; never those of a "
                "cloud's own services",
            ),
            Members(
                ["nodes.address"],
                TEXT,
                "the IP address or name at which the other workers of a job reach this one. "
                "`KEYQUORUM_NODE_ADDRESS` replaces it",
                default="the address that leads to the coordinator",
            ),
            Members(
                ["nodes.ports"],
                TEXT,
                "UDP ports; each running rank takes the first free one. `KEYQUORUM_NODE_PORTS` replaces it",
                default='`"51820-51883"`',
            ),
            Members(
                ["nodes.mtu"],
                between(1280, 9000),
                "the largest packet inside the tunnel: the network's MTU minus 80",
                default=1420,
            ),
            Members(
                ["nodes.silence_seconds"],
                between(3, 3600),
                "after this time without a packet from another rank, the link counts as cut",
                default=30,
            ),
        ],
        "evidence": [
            Members(
                ["sev-snp.endorsements", "az-snp-vtpm.endorsements"],
                PATH,
                "a folder with the VCEK or VLEK, ASK, ARK and CRL. The host's are added",
            ),
            Members(["sev-snp.vmpl"], between(0, 3), "if the guest does not run at VMPL 0"),
            Members(
                ["sev-snp.report_dir", "tdx.report_dir"],
                PATH,
                "the kernel's interface for reports",
                default="`/sys/kernel/config/tsm/report`",
            ),
            Members(
                ["sev-snp.device", "tdx.device"],
                PATH,
                "the device, for kernels without that interface",
                default="`/dev/sev-guest`, `/dev/tdx_guest`",
            ),
            Members(
                ["tdx.collateral", "az-tdx-vtpm.collateral"],
                PATH,
                "[Intel's collateral](../spec/evidence-tdx.md) as JSON, read again for each job",
            ),
            Members(["tdx.event_log"], PATH, "the firmware's log: `/sys/firmware/acpi/tables/data/CCEL`"),
            Members(["tdx.runtime_log"], PATH, "dstack's or CoCo's events for RTMR3"),
            Members(
                ["tdx.quoting_port"],
                between(1, 4_294_967_294),
                "the vsock port of the host's quote generation service, for kernels without configfs-tsm",
            ),
            Members(
                ["tpm2.ak_handle"],
                either(TEXT, INTEGER),
                'the persistent handle of the attestation key, such as `"0x81010100"`',
                required=True,
            ),
            Members(
                ["tpm2.pcrs"], LIST, "exactly the PCRs in the reference values, such as `[0, 2, 4, 9]`", required=True
            ),
            Members(["tpm2.bank"], TEXT, "the PCRs' hash", default="`sha256`"),
            Members(
                ["tpm2.event_log", "az-snp-vtpm.event_log", "az-tdx-vtpm.event_log"],
                PATH,
                "the firmware's log: `/sys/kernel/security/tpm0/binary_bios_measurements`",
            ),
            Members(
                ["tpm2.tcti", "az-snp-vtpm.tcti", "az-tdx-vtpm.tcti"],
                TEXT,
                "how to reach the TPM",
                default="`device:/dev/tpmrm0`",
            ),
            Members(
                ["az-snp-vtpm.metadata", "az-tdx-vtpm.metadata"],
                TEXT,
                "the URL of Azure's metadata service",
                default="`http://169.254.169.254`",
            ),
            Members(
                ["nvidia-gpu.endorsements"],
                PATH,
                "a folder with RIMs (`.xml`, `.swidtag`) and OCSP responses (`.der`, `.ocsp`)",
            ),
            Members(["nvidia-gpu.nscq"], PATH, "`libnvidia-nscq`, for NVSwitches", default="the system's"),
            Members(["nitro.device"], PATH, "the enclave's security module", default="`/dev/nsm`"),
            Members(["nitro-tpm.program"], PATH, "AWS's program for attestation", default="`nitro-tpm-attest`"),
            Members(
                ["service-tokens.services"],
                TABLES,
                "[attestation services](../spec/evidence-services.md#configuration): `api` with `url` and "
                "`api_key_file`, or with `program`",
                required=True,
            ),
            Members(
                ["development.dir"], PATH, "a simulated chip in place of `[sev-snp]`. It proves nothing", required=True
            ),
        ],
    },
)
