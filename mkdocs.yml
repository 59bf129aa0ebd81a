site_name: lightning_decgan
site_description: Decentralized training for PyTorch Lightning, made for GANs and slow networks.

use_directory_urls: false  # the built pages can be opened without a server
exclude_docs: make_reference.py

theme:
  name: material
  font: false  # the system's own: the site loads nothing from elsewhere
  icon:
    logo: material/graph-outline
  palette:
    - media: "(prefers-color-scheme: light)"
      primary: teal
      accent: deep orange
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: deep orange
      toggle: { icon: material/weather-sunny, name: Light }
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - toc.follow

nav:
  - Quick start: index.md
  - When to choose gossip: choosing.md
  - Your code:
      - Lightning Trainer: trainer.md
      - torchrun, Fabric and plain loops: loops.md
      - Optimizers and learning rates: optimizers.md
      - Checkpoints and resuming: checkpoints.md
      - Fine-tuning with LoRA: fine-tuning.md
  - Machines:
      - Connecting, joining and leaving: machines.md
      - Messages in the terminal: messages.md
      - Clusters: clusters.md
      - Bandwidth and memory: speed.md
      - GPUs: gpu.md
      - Different data on each machine: own-data.md
      - Security and privacy: security.md
  - GANs:
      - The GAN module: gan.md
      - Your images: own-images.md
      - Evaluating: evaluating.md
      - Sweeps: sweeps.md
  - Background:
      - The algorithm: how-it-works.md
      - Results: results.md
      - Architecture: architecture.md
  - Reference:
      - Installation: reference/installation.md
      - Programs in detail: reference/programs.md
      - Runs in detail: reference/runs.md
      - decgan train in detail: reference/train.md
      - Comparing methods: reference/comparing.md
      - Commands: reference/commands.md
      - Strategy: reference/strategy.md
      - Node: reference/node.md
      - GANs: reference/gan.md
      - Optimizers: reference/optim.md
      - Data: reference/data.md
      - Callbacks: reference/callbacks.md
      - Metrics: reference/metrics.md
      - Topologies: reference/topology.md
      - Extending: reference/extending.md

plugins:
  - search

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
