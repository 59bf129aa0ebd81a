site_name: lightning_decgan
site_description: Decentralized training for PyTorch Lightning, made for GANs and slow networks.

use_directory_urls: false  # the built pages can be opened without a server
exclude_docs: docstrings.py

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
  - Start: index.md
  - How do I …:
      - train on my own images?: own-images.md
      - train the GAN I have?: existing-gan.md
      - train on tables, sound or pairs?: beyond-images.md
      - train a tokenizer or a codec?: tokenizers.md
      - use it with Fabric?: fabric.md
      - use it without Lightning?: plain-loop.md
      - run a script for torchrun?: torchrun.md
      - use several machines?: machines.md
      - train with a friend in another home?: two-homes.md
      - tell whether a second machine helps?: does-it-pay.md
      - train on data that stays at each site?: own-data.md
      - keep a site's data confidential?: confidential-data.md
      - train a GAN with friends?: friends.md
      - use machines of different speed?: pace.md
      - start workers on a cluster?: launchers.md
      - choose settings for a slow network?: slow-networks.md
      - train on a GPU?: gpu.md
      - use several GPUs in a machine?: groups.md
      - evaluate a GAN?: evaluating.md
  - Good to know:
      - How it works: how-it-works.md
      - Is it as good as DDP?: quality.md
      - How does it compare with hivemind and torchft?: rivals.md
      - Which optimizers can I use?: optimizers.md
      - When a worker is lost: lost-workers.md
      - What the key protects: keys.md
  - Contributing:
      - Architecture: architecture.md
      - Adding a part: adding-a-part.md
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
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions: [docs/docstrings.py]
            docstring_style: google
            docstring_options: { warnings: false }  # types stand in the signatures
            docstring_section_style: list
            heading_level: 3
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_root_full_path: false
            show_root_toc_entry: true
            members: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_toc: false

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.snippets:
      check_paths: true
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
