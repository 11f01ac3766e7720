# The manual's site: make docs builds it with Zensical. It loads nothing from the internet.
site_name: p2pfl-node
site_dir: build/site
use_directory_urls: false
exclude_docs: |
  *.py
  __pycache__/
  problems.toml

theme:
  font: false
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]

validation:
  invalid_links: true
  invalid_link_anchors: true

plugins:
  - search
  - mkdocstrings:
      enable_inventory: false
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false  # the build reads the source, and imports no PyTorch
            preload_modules: [appliance]
            extensions: [docs/python_reference.py]
            filters: ["!^_"]
            members_order: source
            group_by_category: false
            merge_init_into_class: true
            heading_level: 3
            show_root_heading: true
            show_object_full_path: true
            show_bases: false
            show_source: false
            separate_signature: true
            show_signature_annotations: true
            line_length: 76
            docstring_section_style: list
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Home: index.md
  - Tutorials:
      - Installation: tutorials/installation.md
      - A PyTorch script: tutorials/pytorch-script.md
      - A language model with LoRA: tutorials/language-model.md
      - A consortium of hospitals: tutorials/first-project.md
      - Tabular data: tutorials/tabular-data.md
      - Images: tutorials/images.md
      - A PyTorch task: tutorials/pytorch-task.md
      - 3D segmentation with MONAI: tutorials/segmentation.md
      - A Flower app: tutorials/flower-app.md
      - From Flower or NVFlare: tutorials/from-flower.md
      - Statistics and survival analysis: tutorials/statistics.md
      - Three machines: tutorials/three-machines.md
  - Guides:
      - Adapt a training script: guides/training-script.md
      - Describe your data: guides/data-descriptions.md
      - Run studies: guides/studies.md
      - Review a study: guides/review.md
      - Work without root: guides/proposals-and-variants.md
      - Send code with a study: guides/code-bundles.md
      - Amend a study: guides/amendments.md
      - Boosted trees: guides/boosted-trees.md
      - Regression: guides/regression.md
      - Improve a federated model: guides/model-quality.md
      - Choose a strategy: guides/strategies.md
      - Evaluate and select a model: guides/evaluation.md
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
      - Earlier releases: operations/earlier-releases.md
      - Audit: operations/audit.md
      - Troubleshooting: operations/troubleshooting.md
  - Concepts:
      - How p2pfl-node works: concepts/overview.md
      - Privacy: concepts/privacy.md
      - Security and limits: concepts/security.md
      - Comparison with other frameworks: concepts/comparison.md
  - Reference:
      - Measured results: reference/results.md
      - Compatibility: reference/compatibility.md
      - Commands and settings:
          - Commands: reference/commands.md
          - Configuration: reference/configuration.md
          - Problems: reference/problems.md
          - Glossary: reference/glossary.md
      - Data:
          - Tables: reference/table-formats.md
          - Inferred settings and data warnings: reference/table-checks.md
          - Datasets: reference/datasets.md
          - Image directories: reference/images.md
      - Studies:
          - Studies: reference/studies.md
          - Approvals, proposals and variants: reference/approvals.md
          - Aggregation and simulation: reference/strategies.md
          - Tabular models: reference/tabular-models.md
          - Options of statistics: reference/analyses.md
      - Results of a study:
          - Metrics and intervals: reference/metrics.md
          - Console and exported metrics: reference/console.md
          - Personalization reference: reference/personalization.md
          - Predictions and export formats: reference/exports.md
      - Privacy and security:
          - What studies reveal: reference/disclosure.md
          - Differential privacy reference: reference/differential-privacy.md
          - Private scripts: reference/private-scripts.md
          - Tables with differential privacy: reference/private-tables.md
          - Threat model: reference/security.md
          - Evidence and archives: reference/evidence.md
      - Your own code:
          - Code bundles: reference/code-bundles.md
          - Installed tasks and pretrained models: reference/task-code.md
          - Training programs: reference/training-programs.md
          - Flower apps: reference/flower-apps.md
          - Flower and NVFlare equivalents: reference/equivalents.md
          - Commands that run code: reference/running-code.md
      - Nodes:
          - Deployment: reference/deployment.md
          - Membership and certificates: reference/membership.md
          - Network: reference/network.md
          - Prometheus metrics and alerts: reference/monitoring.md
          - Backups: reference/backups.md
          - Stored paths: reference/stored-paths.md
      - APIs:
          - Python API reference: reference/python-api.md
          - Task reference: reference/task-api.md
          - Operator API: reference/operator-api.md
          - Site API: reference/site-api.md
  - Internals:
      - Architecture: internals/architecture.md
      - Consensus: internals/consensus.md
      - Protocol: internals/protocol.md
      - Security tests and measurements: internals/threats.md
