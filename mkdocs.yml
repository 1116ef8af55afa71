# The manual as a site: `make docs` writes it to build/site. scripts/site/hooks.py keeps the repository's paths.
site_name: keyquorum
site_dir: build/site
strict: true
use_directory_urls: false
hooks: [scripts/site/hooks.py]

# A folder stands for its pages, in the order in which docs/index.md and the folders' README.md link them.
# So a new page needs only a link there.
nav:
  - Home:
      - README.md
      - All pages: docs/index.md
  - Tutorials: docs/tutorials/
  - Concepts:
      - docs/concepts/
      - docs/threat-model.md
  - Guides:
      - Setting up: docs/guides/setup/
      - Owners: docs/guides/owner/
      - Cluster operators: docs/guides/operator/
      - Custodians: docs/guides/custodian/
      - Coordinators: docs/guides/coordinator/
      - Workers: docs/guides/worker/
      - Auditors: docs/guides/auditor/
      - Incidents: docs/guides/incidents/
      - Troubleshooting: [docs/guides/troubleshooting.md, docs/guides/problems/]
      - docs/guides/
  - Reference:
      - docs/reference/README.md
      - Commands: docs/reference/commands/
      - Python API: [docs/reference/api.md, docs/reference/api/]
      - docs/reference/
      - docs/performance.md
  - Specifications: docs/spec/
  - Project:
      - CHANGELOG.md
      - SECURITY.md
      - CONTRIBUTING.md
      - docs/architecture.md
      - docs/simulation.md
      - docs/releasing.md
      - Decisions: docs/adr/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  icon: {logo: material/key-chain-variant}
  features: [navigation.tabs, navigation.indexes, navigation.prune, navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: blue grey, accent: indigo}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: blue grey, accent: indigo}

plugins: [search, offline]
extra:
  generator: false
  polyfills: [assets/iframe-worker.js]  # the offline plugin would otherwise load such a script from another site
extra_css: [assets/manual.css]

markdown_extensions:
  - tables
  - pymdownx.superfences
  - pymdownx.highlight
  - toc:
      permalink: true
      toc_depth: 3
