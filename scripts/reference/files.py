"""The configuration files, each with its page and the classes that declare its settings."""

from keyquorum.addons.collateral.folder import CollateralFile
from keyquorum.addons.gateway.config import GatewayConfig
from keyquorum.addons.prepare.pipeline import PipelineFile
from keyquorum.admin.proposals.cluster_file import ClusterFile
from keyquorum.cluster.files.profile_settings import ProfileFile
from keyquorum.jobs.folders.settings import JobSettings
from keyquorum.services.folder import ServiceFile
from keyquorum_admission.config import AdmissionSettings, ListenAddress, ListenConfig
from keyquorum_coordinator.config import CoordinatorConfig
from keyquorum_core.offline.policy.controls import ControlsFile
from keyquorum_custodian.config import CustodianConfig
from keyquorum_gpu_worker.config import SECTIONS, WorkerConfig, source_class
from keyquorum_gpu_worker.services.settings import AgentSettings
from scripts.reference.declaration import declared_file, with_sections, with_unset_as

FILES = (
    declared_file("admission.toml", "configuration.md", ListenAddress, ListenConfig, AdmissionSettings),
    declared_file("agent.toml", "configuration.md", AgentSettings),
    declared_file("cluster.yaml", "cluster-yaml.md", ClusterFile),
    declared_file("collateral.toml", "configuration.md", CollateralFile),
    with_unset_as(declared_file("controls.yaml", "controls.md", ControlsFile), "not checked"),
    declared_file("coordinator.toml", "configuration.md", CoordinatorConfig),
    declared_file("custodian.toml", "configuration.md", CustodianConfig),
    declared_file("gateway.toml", "configuration.md", GatewayConfig),
    declared_file("job.toml", "job-toml.md", JobSettings, first_table="what runs"),
    declared_file("pipeline.toml", "pipeline.md", PipelineFile, first_table="rows"),
    declared_file("profile.toml", "configuration.md", ProfileFile),
    declared_file("service.toml", "service-toml.md", ServiceFile, first_table="what runs"),
    with_sections(
        declared_file("worker.toml", "configuration.md", WorkerConfig),
        "evidence",
        {name: source_class(name).section for name in SECTIONS},
    ),
)
