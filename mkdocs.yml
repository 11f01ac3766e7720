# The manual's site: make docs. It uses no third-party plug-in, and loads nothing from the internet.
site_name: p2pfl-node
use_directory_urls: false
exclude_docs: "*.py"

theme:
  name: material
  font: false
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Home: index.md
  - Tutorials:
      - Installation: tutorials/installation.md
      - Tabular data: tutorials/tabular-data.md
      - Images: tutorials/images.md
      - A PyTorch task: tutorials/pytorch-task.md
      - A Flower app: tutorials/flower-app.md
      - From Flower or NVFlare: tutorials/from-flower.md
      - Statistics and survival analysis: tutorials/statistics.md
      - Three machines: tutorials/three-machines.md
  - Guides:
      - Describe your data: guides/data-descriptions.md
      - Run studies: guides/studies.md
      - Review a study: guides/review.md
      - Work without root: guides/proposals-and-variants.md
      - Send code with a study: guides/code-bundles.md
      - Boosted trees: guides/boosted-trees.md
      - Regression: guides/regression.md
      - Your own training program: guides/training-script.md
      - Strategies and round settings: guides/strategies.md
      - Evaluation and model selection: guides/evaluation.md
      - Report a result: guides/reporting.md
      - Differential privacy: guides/differential-privacy.md
      - Personalization: guides/personalization.md
      - Prediction and export: guides/prediction-and-export.md
      - Console, TensorBoard and MLflow: guides/console-and-tracking.md
  - Operations:
      - Install on RHEL: operations/rhel.md
      - Containers: operations/containers.md
      - Consortium membership and certificates: operations/consortium.md
      - Membership with a shared CA: operations/shared-ca.md
      - Firewalls and proxies: operations/network.md
      - Daily operation: operations/cluster-operation.md
      - Monitoring and logs: operations/monitoring.md
      - Backup and recovery: operations/backup-and-recovery.md
      - Upgrade: operations/upgrade.md
      - Audit: operations/audit.md
      - Troubleshooting: operations/troubleshooting.md
  - Concepts:
      - Overview and glossary: concepts/overview.md
      - Privacy: concepts/privacy.md
      - Security and limits: concepts/security.md
      - Comparison with Flower and NVFlare: concepts/comparison.md
  - Reference:
      - Commands: reference/commands.md
      - Problems: reference/problems.md
      - Configuration: reference/configuration.md
      - Table formats: reference/table-formats.md
      - Datasets: reference/datasets.md
      - Metrics and intervals: reference/metrics.md
      - Image directories: reference/images.md
      - Tables with differential privacy: reference/private-tables.md
      - Options of statistics: reference/analyses.md
      - Flower apps: reference/flower-apps.md
      - Proposals, variants and notes: reference/approvals.md
      - Commands that run code: reference/running-code.md
      - Python API: reference/python-api.md
      - Task API: reference/task-api.md
      - Operator API: reference/operator-api.md
      - Site API: reference/site-api.md
      - Measured results: reference/results.md
  - Internals:
      - Architecture: internals/architecture.md
      - Consensus: internals/consensus.md
      - Protocol: internals/protocol.md
      - Threat model: internals/threats.md
