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
  - Install and first run: index.md
  - Your code:
      - Lightning Trainer: trainer.md
      - Plain loops and Fabric: loops.md
      - Scripts for torchrun: torchrun.md
      - Optimizers and learning rates: optimizers.md
      - State in your program: state.md
  - Machines:
      - Connecting: machines.md
      - Clusters: clusters.md
      - Speed and bandwidth: speed.md
      - Joining and failures: joining.md
      - Checkpoints and resuming: checkpoints.md
      - GPUs and platforms: gpu.md
  - Data:
      - Different data on each machine: own-data.md
      - Security and privacy: security.md
  - GANs:
      - Your images: own-images.md
      - Other data: beyond-images.md
      - Evaluating: evaluating.md
      - Sweeps: sweeps.md
  - Background:
      - The algorithm: how-it-works.md
      - Results: results.md
      - Architecture and extending: architecture.md
  - Reference:
      - Strategy: reference/strategy.md
      - Node: reference/node.md
      - GANs: reference/gan.md
      - Optimizers: reference/optim.md
      - Data: reference/data.md
      - Callbacks: reference/callbacks.md
      - Metrics: reference/metrics.md
      - Topologies: reference/topology.md
      - Commands: reference/commands.md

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
