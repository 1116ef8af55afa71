"""All commands of ``keyquorum``, in the order in which a newcomer needs them. The overview must fit one screen."""

from __future__ import annotations

from keyquorum import __version__
from keyquorum_runtime.terminal.commands import Command, CommandGroup, HelpSection, Program

_LOCAL = Command("keyquorum.cli.plugins:not_installed", placeholder=True)
"""A command of the distribution keyquorum-local."""

_JOB = CommandGroup(
    "Run encrypted jobs on attested GPU workers, and get results.",
    {
        "submit": Command("keyquorum.cli.owners.job:submit"),
        "list": Command("keyquorum.cli.owners.job:list_jobs"),
        "show": Command("keyquorum.cli.owners.job:status"),
        "status": Command("keyquorum.cli.owners.job:status", replaced_by="job show"),
        "result": Command("keyquorum.cli.owners.job:result"),
        "logs": Command("keyquorum.cli.owners.job:logs"),
        "telemetry": Command("keyquorum.cli.owners.job:telemetry"),
        "cancel": Command("keyquorum.cli.owners.job:cancel"),
        "delete": Command("keyquorum.cli.owners.job:delete"),
        "pack": Command("keyquorum.cli.owners.job_packed:pack"),
        "verify": Command("keyquorum.cli.owners.job_packed:verify"),
        "fetch": Command("keyquorum.cli.owners.job_packed:fetch"),
        "unpack": Command("keyquorum.cli.owners.job_packed:unpack"),
        "try": _LOCAL,
        "revoke": Command("keyquorum.cli.operators.revoke:revoke_job", replaced_by="revoke job"),
    },
)
_DATA = CommandGroup(
    "Encrypt and decrypt files, and store them as data sets.",
    {
        "encrypt": Command("keyquorum.cli.owners.data:encrypt"),
        "decrypt": Command("keyquorum.cli.owners.data:decrypt"),
        "show": Command("keyquorum.cli.owners.data:show"),
        "rewrap": Command("keyquorum.cli.owners.data:rewrap"),
        "migrate": Command("keyquorum.cli.migrate:migrate"),
        "confirm": Command("keyquorum.cli.owners.data:confirm"),
        "push": Command("keyquorum.cli.owners.data_store:push"),
        "list": Command("keyquorum.cli.owners.data_store:list_data_sets"),
        "pull": Command("keyquorum.cli.owners.data_store:pull"),
        "remove": Command("keyquorum.cli.owners.data_store:remove"),
        "register": Command("keyquorum.cli.owners.data_notices:register"),
        "deregister": Command("keyquorum.cli.owners.data_notices:deregister"),
        "postpone": Command("keyquorum.cli.owners.data_notices:postpone"),
    },
)
_SECRET = CommandGroup(
    "Encrypt and decrypt small secrets, and generate data keys.",
    {
        "encrypt": Command("keyquorum.cli.owners.secret:encrypt"),
        "decrypt": Command("keyquorum.cli.owners.secret:decrypt"),
        "rewrap": Command("keyquorum.cli.owners.secret:rewrap"),
        "data-key": Command("keyquorum.cli.owners.secret:data_key"),
        "epochs": Command("keyquorum.cli.owners.secret:epochs"),
        "oldest": Command("keyquorum.cli.owners.secret:oldest"),
        "release": Command("keyquorum.cli.owners.secret:release"),
    },
)
_AGE = CommandGroup(
    "Make recipients and identities for age and SOPS.",
    {
        "recipient": Command("keyquorum.cli.owners.age:recipient"),
        "identity": Command("keyquorum.cli.owners.age:identity"),
    },
)
_GRANT = CommandGroup(
    "Let other owners' jobs decrypt your data sets.",
    {
        "request": Command("keyquorum.cli.owners.grant_review:request"),
        "review": Command("keyquorum.cli.owners.grant_review:review"),
        "uses": Command("keyquorum.cli.owners.grant_review:uses"),
        "withdraw": Command("keyquorum.cli.owners.grant_review:withdraw"),
        "create": Command("keyquorum.cli.owners.grant:create"),
        "digest": Command("keyquorum.cli.owners.grant:digest"),
        "list": Command("keyquorum.cli.owners.grant:list_grants"),
        "revoke": Command("keyquorum.cli.owners.grant:revoke"),
    },
)
_SERVICE = CommandGroup(
    "Give secrets and data to servers in confidential VMs.",
    {
        "create": Command("keyquorum.cli.owners.service:create"),
        "update": Command("keyquorum.cli.owners.service:update"),
        "list": Command("keyquorum.cli.owners.service:list_services"),
        "scale": Command("keyquorum.cli.owners.service:scale"),
        "revoke": Command("keyquorum.cli.owners.service:revoke"),
        "export": Command("keyquorum.cli.owners.service:export"),
        "connect": Command("keyquorum.cli.connect:connect"),
        "try": _LOCAL,
    },
)
_APPROVAL = CommandGroup(
    "Request approvals that a policy requires for a key release.",
    {
        "ask": Command("keyquorum.cli.owners.approval:ask"),
        "list": Command("keyquorum.cli.owners.approval:list_requests"),
    },
)
_GATEWAY = CommandGroup(
    "Serve keys to Vault's clients, such as SOPS, and to Kubernetes.",
    {
        "allow": Command("keyquorum.cli.owners.gateway:allow"),
        "revoke": Command("keyquorum.cli.owners.gateway:revoke"),
        "serve": Command("keyquorum.cli.owners.gateway:serve"),
    },
)
_TEAM = CommandGroup(
    "Delegate your rights to people and workloads.",
    {
        "add": Command("keyquorum.cli.owners.team:add"),
        "remove": Command("keyquorum.cli.owners.team:remove"),
        "show": Command("keyquorum.cli.owners.team:show"),
        "profile": Command("keyquorum.cli.owners.team:profile_for"),
    },
)
_PREPARE = CommandGroup(
    "Remove or protect sensitive data before a job uses it.",
    {
        "run": Command("keyquorum.cli.owners.prepare:run"),
        "check": Command("keyquorum.cli.owners.prepare:check"),
        "detokenize": Command("keyquorum.cli.owners.prepare:detokenize"),
        "budget": Command("keyquorum.cli.owners.prepare:budget"),
    },
)
_WORKER = CommandGroup(
    "List the workers, and show what they provide.",
    {
        "list": Command("keyquorum.cli.owners.worker:list_workers"),
        "show": Command("keyquorum.cli.owners.worker:show"),
    },
)
_IDENTITY = CommandGroup(
    "Create key files, and transfer data to a new owner.",
    {
        "create": Command("keyquorum.cli.owners.identity:create"),
        "request": Command("keyquorum.cli.owners.identity:request"),
        "show": Command("keyquorum.cli.operators.transfer:show"),
        "transfer": Command("keyquorum.cli.operators.transfer:transfer"),
        "accept": Command("keyquorum.cli.operators.transfer:accept"),
        "cancel": Command("keyquorum.cli.operators.transfer:cancel"),
        "send": Command("keyquorum.cli.operators.transfer:send"),
    },
)
_CLUSTER = CommandGroup(
    "Plan and apply changes to the cluster, and show its state.",
    {
        "status": Command("keyquorum.cli.operators.cluster:status"),
        "calendar": Command("keyquorum.cli.operators.calendar:calendar"),
        "plan": Command("keyquorum.cli.operators.cluster_plan:plan"),
        "apply": Command("keyquorum.cli.operators.cluster_plan:apply"),
    },
)
_KEY = CommandGroup(
    "Create, list, rotate and destroy threshold keys.",
    {
        "create": Command("keyquorum.cli.operators.key:create"),
        "list": Command("keyquorum.cli.operators.key:list_keys"),
        "show": Command("keyquorum.cli.operators.key:show"),
        "rotate": Command("keyquorum.cli.operators.ceremony:rotate"),
        "repair": Command("keyquorum.cli.operators.ceremony:repair"),
        "destroy": Command("keyquorum.cli.operators.ceremony:destroy"),
        "send": Command("keyquorum.cli.operators.ceremony:send"),
        "ceremonies": Command("keyquorum.cli.operators.ceremony:ceremonies"),
        "cancel": Command("keyquorum.cli.operators.ceremony:cancel"),
        "export": Command("keyquorum.cli.owners.seal:export"),
    },
)
_ROSTER = CommandGroup(
    "Create, change and show rosters: signed lists of the custodians.",
    {
        "create": Command("keyquorum.cli.operators.roster:create"),
        "show": Command("keyquorum.cli.operators.roster:show"),
        "change": Command("keyquorum.cli.operators.roster_change:change"),
        "sign": Command("keyquorum.cli.operators.sign_file:cosign", replaced_by="sign FILE"),
        "merge": Command("keyquorum.cli.operators.roster_change:merge"),
        "follow": Command("keyquorum.cli.operators.roster_change:follow"),
    },
)
_BULLETIN = CommandGroup(
    "Create, renew and show bulletins, such as reference values.",
    {
        "create": Command("keyquorum.cli.operators.bulletin:create"),
        "renew": Command("keyquorum.cli.operators.bulletin:renew"),
        "show": Command("keyquorum.cli.operators.bulletin:show"),
    },
)
_OPERATOR = CommandGroup(
    "Sign and show bulletins and orders.",
    {
        "sign": Command("keyquorum.cli.operators.bulletin:create", replaced_by="bulletin create"),
        "cosign": Command("keyquorum.cli.operators.sign_file:cosign", replaced_by="sign FILE"),
        "renew": Command("keyquorum.cli.operators.bulletin:renew", replaced_by="bulletin renew"),
        "show": Command("keyquorum.cli.operators.bulletin:show", replaced_by="bulletin show"),
    },
    replaced_by="bulletin",
)
_CONTROLS = CommandGroup(
    "Show controls (tables of rules by classification) and compile them to policies.",
    {
        "list": Command("keyquorum.cli.operators.policy:controls_list"),
        "show": Command("keyquorum.cli.operators.policy:controls_show"),
        "compile": Command("keyquorum.cli.operators.policy:controls_compile"),
    },
)
_POLICY = CommandGroup(
    "Check, test and sign policies.",
    {
        "check": Command("keyquorum.cli.operators.policy:check"),
        "test": Command("keyquorum.cli.operators.policy:run_scenarios"),
        "explain": Command("keyquorum.cli.operators.policy:explain"),
        "analyze": Command("keyquorum.cli.operators.policy:analyze"),
        "sign": Command("keyquorum.cli.operators.policy:sign"),
        "sign-list": Command("keyquorum.cli.operators.policy:sign_list"),
        "controls": _CONTROLS,
    },
)
_REVOKE = CommandGroup(
    "Revoke jobs, owners, workers, machines and other subjects.",
    {
        "job": Command("keyquorum.cli.operators.revoke:job"),
        "owner": Command("keyquorum.cli.operators.revoke:owner"),
        "worker": Command("keyquorum.cli.operators.revoke:worker"),
        "hardware": Command("keyquorum.cli.operators.revoke:hardware"),
        "measurement": Command("keyquorum.cli.operators.revoke:measurement"),
        "policy": Command("keyquorum.cli.operators.revoke:policy"),
        "roster": Command("keyquorum.cli.operators.revoke:roster"),
        "send": Command("keyquorum.cli.operators.revoke:send"),
        "list": Command("keyquorum.cli.operators.revoke:show"),
    },
)
_DRILL = CommandGroup(
    "Rehearse failures on a canary key.",
    {
        "list": Command("keyquorum.cli.operators.drill:list_drills"),
        "prepare": Command("keyquorum.cli.operators.drill:prepare"),
        "run": Command("keyquorum.cli.operators.drill:run"),
        "show": Command("keyquorum.cli.operators.drill:show"),
        "cancel": Command("keyquorum.cli.operators.drill:cancel"),
    },
)
_QUORUM = CommandGroup(
    "Explain a quorum rule.",
    {
        "explain": Command("keyquorum.cli.operators.quorum:explain"),
    },
)
_ENROL = CommandGroup(
    "Enrol the TPM of a worker.",
    {
        "challenge": Command("keyquorum.cli.hardware.enrol:challenge"),
        "confirm": Command("keyquorum.cli.hardware.enrol:confirm"),
        "google": Command("keyquorum.cli.hardware.enrol:google"),
    },
)
_MEASURE = CommandGroup(
    "Compute the measurements of an image, for reference values.",
    {
        "snp": Command("keyquorum.cli.hardware.measure:snp"),
        "tdx": Command("keyquorum.cli.hardware.measure:tdx"),
        "tpm": Command("keyquorum.cli.hardware.measure:tpm"),
        "disk": Command("keyquorum.cli.hardware.measure_disk:disk"),
    },
)
_ATTEST = CommandGroup(
    "Verify the attestation evidence of workers.",
    {
        "verify": Command("keyquorum.cli.hardware.attest:verify"),
        "enrol": _ENROL,
        "measure": _MEASURE,
    },
)
_COLLATERAL = CommandGroup(
    "Refresh vendors' certificates and token issuers' keys.",
    {
        "refresh": Command("keyquorum.cli.operators.collateral:refresh"),
        "deliver": Command("keyquorum.cli.operators.collateral:deliver"),
        "issuer": Command("keyquorum.cli.operators.collateral:issuer"),
    },
)
_AUDIT = CommandGroup(
    "Monitor the ledger and write audit reports.",
    {
        "report": Command("keyquorum.cli.auditors.audit:report"),
        "watch": Command("keyquorum.cli.auditors.audit:watch"),
        "exposure": Command("keyquorum.cli.auditors.audit_exposure:exposure"),
    },
)
_LEDGER = CommandGroup(
    "Verify the ledger, a transparency log of all key releases.",
    {
        "checkpoint": Command("keyquorum.cli.auditors.ledger:checkpoint"),
        "verify": Command("keyquorum.cli.auditors.ledger:verify"),
        "prove": Command("keyquorum.cli.auditors.ledger:prove"),
        "export": Command("keyquorum.cli.auditors.ledger:export"),
    },
)
_WITNESS = CommandGroup(
    "Run an independent witness, which cosigns the ledger.",
    {
        "create": Command("keyquorum.cli.auditors.witness:create"),
        "serve": Command("keyquorum.cli.auditors.witness:serve"),
    },
)

PROGRAM = Program(
    "keyquorum",
    __version__,
    "Threshold key custody for encrypted jobs on remote GPUs.",
    [
        HelpSection(
            "Common commands",
            {
                "demo": _LOCAL._replace(summary="Watch an encrypted job run on a temporary local cluster."),
                "up": _LOCAL._replace(summary="Start a cluster on this machine to try things out."),
                "join": Command("keyquorum.cli.operators.inbox:join", "Join your organisation's cluster."),
                "status": Command(
                    "keyquorum.cli.operators.cluster:status", "Show whether the cluster works, and what is offline."
                ),
                "key": _KEY,
                "job": _JOB,
                "secret": _SECRET,
                "data": _DATA,
                "console": Command(
                    "keyquorum.cli.owners.console:console", "Show the cluster, your jobs and your inbox in a browser."
                ),
                "down": _LOCAL._replace(summary="Stop the cluster that `keyquorum up` started."),
            },
        ),
        HelpSection(
            "Workloads",
            {
                "worker": _WORKER,
                "service": _SERVICE,
                "prepare": _PREPARE,
                "seal": Command("keyquorum.cli.owners.seal:seal", "Encrypt data for the cluster without a network."),
                "age": _AGE,
                "gateway": _GATEWAY,
                "version": Command("keyquorum.cli.version:version", replaced_by="--version"),
            },
            folded=True,
        ),
        HelpSection(
            "Access",
            {
                "identity": _IDENTITY,
                "unlock": Command(
                    "keyquorum.cli.owners.identity:unlock", "Start a key agent, and enter your passphrase only once."
                ),
                "lock": Command("keyquorum.cli.owners.identity:lock", "Stop the key agent of `keyquorum unlock`."),
                "team": _TEAM,
                "grant": _GRANT,
                "approval": _APPROVAL,
                "recover": Command(
                    "keyquorum.cli.recover:recover", "Decrypt your data from backups, without a cluster."
                ),
            },
            folded=True,
        ),
        HelpSection(
            "Operators",
            {
                "cluster": _CLUSTER,
                "sign": Command(
                    "keyquorum.cli.operators.inbox:sign", "Sign a file, or the changes that wait for your signature."
                ),
                "drill": _DRILL,
                "revoke": _REVOKE,
                "policy": _POLICY,
                "quorum": _QUORUM,
                "roster": _ROSTER,
                "bulletin": _BULLETIN,
                "operator": _OPERATOR,
                "renew": Command("keyquorum.cli.operators.renew:renew", replaced_by="rekey"),
                "rekey": Command(
                    "keyquorum.cli.operators.renew:renew",
                    "Replace the keys of a custodian that may be compromised.",
                ),
            },
            folded=True,
        ),
        HelpSection(
            "Evidence",
            {"attest": _ATTEST, "collateral": _COLLATERAL, "audit": _AUDIT, "ledger": _LEDGER, "witness": _WITNESS},
            folded=True,
        ),
    ],
    examples="keyquorum.cli.examples:EXAMPLES",
)
